"""A simulated run refuses to start beside an open state, whatever ran in the process before."""

import gc
from pathlib import Path

import pytest

from cluster.core.machine.machine import Machine
from cluster.core.machine.state import open_state
from simulation.testing.simulated import _refuse_open_states


def test_only_a_referenced_state_is_refused(tmp_path: Path) -> None:
    """A machine has reference cycles, which are never collected while they are frozen."""
    machine = Machine(open_state(tmp_path / "state.db"))
    with pytest.raises(RuntimeError, match="close these states"):
        _refuse_open_states()
    gc.freeze()
    del machine
    _refuse_open_states()
    gc.freeze()  # as in conftest.py
