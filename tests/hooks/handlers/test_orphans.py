"""Daemons that commands let loose: spared while they may be needed, then killed and buried; and
processes of others, which are only buried."""

import json
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.hooks.process_state import is_alive

# What an entrypoint may leave behind before it becomes the node: a helper that runs on and, once a
# command runs, lets another process loose, which ends soon.
ENTRYPOINT = """
cd "$1"; shift
{ while [ ! -e began ]; do sleep 0.05; done; sh -c 'sleep 0.2 & echo $! > orphan'
  exec sleep 60; } > /dev/null 2>&1 &
echo $! > helper
exec "$@"
"""


async def bench(folder: Path, before: Sequence[str] = (), words: Sequence[str] = ()) -> Any:
    """What happened to a daemon, and which children were left; `before` stands before the node,
    `words` before the command."""
    with trio.fail_after(40):
        done = await trio.run_process(
            [*before, sys.executable, "-m", "tests.hooks.stray_bench", str(folder), *words],
            capture_stdout=True,
            env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
        )
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "handler"), [([], "quick"), (["env", "-i"], None)], ids=["plain", "empty environment"]
)
async def test_a_daemon_ends_when_no_command_can_need_it(
    tmp_path: Path, words: list[str], handler: str | None
) -> None:
    """It lives as long as a command that ran when it appeared, is killed then, named with its
    handler, and nothing of it is left, not even a dead child; also without its environment."""
    assert await bench(tmp_path, words=words) == {
        "outcome": "Succeeded",
        "spared": True,
        "killed": 1,
        "handlers": [handler],
        "children": [],
    }


@pytest.mark.slow
async def test_who_was_there_before_the_node_is_left_alone(tmp_path: Path) -> None:
    """A helper that an entrypoint started before it became the node runs on beside a daemon that is
    killed, and what the helper let loose is buried when it has ended."""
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
