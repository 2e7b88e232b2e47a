"""The event loops of a runner."""

import subprocess
import sys

from tests.harness.waiting import TIMEOUT_S

OUT_OF_DESCRIPTORS = """
import resource, trio
from tremula.runtime.runner.loops import wait

resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
wait("trio", trio.sleep(0))
"""


def test_a_runner_exits_if_its_trio_loop_fails() -> None:
    """Its jobs would otherwise wait for the loop forever."""
    command = [sys.executable, "-c", OUT_OF_DESCRIPTORS]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert ended.returncode == 1
    assert "the trio event loop has failed" in ended.stderr
