"""A test that hangs fails, cleans up, and does not affect the tests after it."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S

HUNG_TESTS = """
import signal, subprocess, sys, pytest, trio

cleaned_up = []

@pytest.mark.trio
async def test_hung_task():
    try:
        assert signal.setitimer(signal.ITIMER_REAL, 0.1)[0]  # expire only inside this block
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):
            await trio.lowlevel.checkpoint()
        cleaned_up.append(True)

@pytest.mark.timeout(0.5, func_only=True)
def test_hung_subprocess():
    subprocess.run([sys.executable, "-c", "import signal; signal.pause()"])

@pytest.mark.trio
async def test_later():
    assert cleaned_up
"""


def test_every_test_has_a_timeout(request: pytest.FixtureRequest) -> None:
    """The timeout comes from a marker, unless the command line sets one."""
    if request.config.getoption("timeout") is None:
        assert all(item.get_closest_marker("timeout") for item in request.session.items)


@pytest.mark.slow
def test_hung_tests_fail_and_later_tests_pass(tmp_path: Path) -> None:
    """The report shows where the trio task was waiting."""
    (tmp_path / "test_hung.py").write_text(HUNG_TESTS)
    plugins = ["-p", "timeout", "-p", "trio", "-p", "tests.timeouts", "--disable-plugin-autoload"]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "--tb=short", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert "2 failed, 1 passed" in result.stdout, result.stdout + result.stderr
    assert "in test_hung_task\n" in result.stdout
