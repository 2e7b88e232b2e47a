"""Daemons started by commands are kept while they may be needed, then killed and reaped.

Other processes are only reaped.
"""

import json
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.harness.paths import ROOT
from tests.harness.process_state import is_alive
from tests.harness.waiting import TIMEOUT_S

# An entrypoint that starts a helper and then execs the node. Once a command runs, the helper starts
# a short-lived orphan.
ENTRYPOINT = """
cd "$1"; shift
{ while [ ! -e began ]; do sleep 0.05; done; sh -c 'sleep 0.2 & echo $! > orphan'
  exec sleep 60; } > /dev/null 2>&1 &
echo $! > helper
exec "$@"
"""


async def bench(folder: Path, before: Sequence[str] = (), words: Sequence[str] = ()) -> Any:
    """Run the scenario, and return what happened to the daemon and which children remain.

    `before` is prepended to the node's command line, and `words` to the handler's.
    """
    with trio.fail_after(TIMEOUT_S):
        done = await trio.run_process(
            [
                *before,
                sys.executable,
                "-m",
                "tests.hooks.handlers.stray_bench",
                str(folder),
                *words,
            ],
            capture_stdout=True,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "handler"), [([], "quick"), (["env", "-i"], None)], ids=["plain", "empty environment"]
)
async def test_a_daemon_ends_when_no_command_can_need_it(
    tmp_path: Path, words: list[str], handler: str | None
) -> None:
    """It lives as long as the commands that were running when it appeared.

    Then it is killed, logged with its handler, and reaped. With an empty environment its handler is
    unknown.
    """
    assert await bench(tmp_path, words=words) == {
        "outcome": "Succeeded",
        "spared": True,
        "killed": 1,
        "handlers": [handler],
        "children": [],
    }


@pytest.mark.slow
async def test_processes_started_before_the_node_are_not_killed(tmp_path: Path) -> None:
    """The entrypoint's helper keeps running while a daemon is killed, and its orphan is reaped."""
    entrypoint = ["sh", "-c", ENTRYPOINT, "entrypoint", str(tmp_path)]
    try:
        report = await bench(tmp_path, before=entrypoint)
        helper = int((tmp_path / "helper").read_text())
        assert is_alive(helper)
    finally:
        os.kill(int((tmp_path / "helper").read_text()), signal.SIGKILL)
    assert report["handlers"] == ["quick"]
    assert report["killed"] == 1
    assert report["children"] == [str(helper)]
