"""`client.work` runs the start-up and shut-down callbacks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.waiting import TIMEOUT_S

PROGRAM = """
import asyncio, os, signal
from tremula import job, on_shutdown, on_startup, open_asyncio_client, open_client

@on_startup
async def connect():
    global loop
    loop = asyncio.get_running_loop()
    print("start", 1 // divisor)

on_shutdown(lambda: print("stop"))

@job("callbacks")
async def use(context):
    print("job", loop is asyncio.get_running_loop())
    os.kill(os.getpid(), signal.SIGTERM)

async def main(connects):
    if connects:
        await connect()
    async with open_asyncio_client() as client:
        await client.submit("callbacks", "use")
        await client.work("callbacks", [use])

with open_client() as client:
    client.submit("callbacks", "use")
    for divisor in (0, 1):
        try:
            client.work("callbacks", [use])
        except ZeroDivisionError:
            print("refused")
asyncio.run(main(False))
asyncio.run(main(True))
"""


@pytest.mark.slow
def test_callbacks_surround_the_work(address: str, tmp_path: Path) -> None:
    """They use the jobs' loop. No job runs after a failure, and a program may still call them."""
    (tmp_path / "app.py").write_text(PROGRAM)
    environment = {**os.environ, "TREMULA_ENDPOINTS": address}
    command = [sys.executable, str(tmp_path / "app.py")]
    output = subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT_S)
    whole = ["start 1", "job True", "stop"]
    assert output.splitlines() == ["refused", *whole, *whole, *whole[:2]]
