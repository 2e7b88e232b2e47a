"""A series that is sent again, with a verdict that is outdated when it is applied."""

from contextlib import closing
from typing import Any

import pytest

from cluster.core.machine import state
from cluster.core.machine.machine import WRAPPED_SERIES_SINCE, Machine
from cluster.core.machine.operations import EACH, pack, seal
from cluster.features.vetoes.operations import WITH_VERDICT
from tremula.values.rejection import Rejection


@pytest.mark.parametrize("version", [WRAPPED_SERIES_SINCE - 1, WRAPPED_SERIES_SINCE])
def test_the_first_result_does_not_stand_for_the_series(version: int) -> None:
    """It would acknowledge the second put, which was never applied. Old entries do not change."""
    with closing(state.open_state(state.MEMORY)) as connection:
        machine = Machine(connection)

        def apply(session: int, name: str, *args: object) -> Any:
            command = b"\x00" + seal([pack(session, 1, name, args)], 1, 1, version)
            return machine.apply(machine.applied_index + 1, 1, command).results[0]

        session = apply(0, "session.open")
        first = apply(session, "put", "a", b"")
        assert (
            apply(0, "veto.define", {"name": "r", "operations": ["put"], "require": "true"}) is True
        )
        again = apply(session, WITH_VERDICT, 0, [], [], EACH, ["put", [["a", b""], ["b", b""]]])
        assert machine.get("b") is None
        if version < WRAPPED_SERIES_SINCE:
            assert again == first
        else:
            assert isinstance(again, Rejection)
