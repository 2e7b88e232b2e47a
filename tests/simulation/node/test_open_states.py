"""A simulated run refuses to start beside an open state, whatever ran in the process before."""

import gc
import os
from pathlib import Path

import pytest

from cluster.core.machine.machine import Machine
from cluster.core.machine.state import open_state
from simulation.testing import Cluster, SimulatedCluster
from simulation.testing.simulated import _refuse_open_states

pytestmark = pytest.mark.slow


def test_only_a_referenced_state_is_refused(tmp_path: Path) -> None:
    """A machine has reference cycles, which are never collected while they are frozen."""
    machine = Machine(open_state(tmp_path / "state.db"))
    with pytest.raises(RuntimeError, match="close these states"):
        _refuse_open_states()
    gc.freeze()
    del machine
    _refuse_open_states()
    gc.freeze()  # as in tests/memory.py


def test_a_run_forces_no_collection_after_another_run() -> None:
    """A full collection visits every object of the user's application."""

    async def scenario(cluster: Cluster) -> None:
        pass

    SimulatedCluster(0).run(scenario, nodes=1)
    gc.disable()
    try:
        before = gc.get_stats()
        SimulatedCluster(0).run(scenario, nodes=1)
        assert gc.get_stats() == before
    finally:
        gc.enable()


def test_a_run_leaves_no_file_open() -> None:
    """A suite with many seeds would run out of descriptors."""

    async def scenario(cluster: Cluster) -> None:
        for end in (cluster.stop, cluster.crash):
            await cluster.sleep(2)
            end("a")
            await cluster.eventually(lambda: not cluster.is_running("a"))
            await cluster.settle()

    def open_files() -> set[str]:
        gc.collect()
        return {os.path.realpath(each) for each in Path("/proc/self/fd").iterdir()}

    before = open_files()
    SimulatedCluster(0).run(scenario, nodes=1)
    assert [path for path in open_files() - before if "/a/data/" in path] == []
