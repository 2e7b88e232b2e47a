"""`cluster dev` finds the handlers' lines in a node's log."""

from pathlib import Path

import pytest

from cluster.cli.dev.handler_output import HandlerOutput
from cluster.core.system.logs import NodeLog


@pytest.mark.parametrize("layout", ["text", "json"])
def test_only_new_lines_of_handlers_are_shown(tmp_path: Path, layout: str) -> None:
    """Each is shown once."""
    shown: list[str] = []
    with (tmp_path / "log").open("w") as file:
        log = NodeLog(file, node="a", level="info", format=layout, wall_ms=lambda: 0)
        log.info("handler printed", host="python", line="an earlier run")
        output = HandlerOutput("a", tmp_path / "log", shown.append)
        file.write("{no record\nTraceback\n")
        log.info("leader elected", leader="a")
        log.info("handler printed", host="python", line='é x="1"')
        output.show_new()
        log.info("reserving", seat="A 1", handler="seats")
        output.show_new()
    assert shown == ['a | é x="1"', "a | reserving  seat=A 1 handler=seats"]
