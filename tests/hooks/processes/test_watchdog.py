"""Commands do not outlive a parent that is killed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.harness.process_state import is_alive
from tests.harness.waiting import until_sync

PARENT = """
import os, trio
from hooks.processes.command import Command
from hooks.processes.watchdog import Watchdog

async def main():
    watchdog = Watchdog(trio.lowlevel.open_process)

    async def start(script, keep_background=False):
        words = ["sh", "-c", script]
        command = Command(words, os.environ, keep_background=keep_background, watchdog=watchdog)
        await command.start()
        return command

    daemon = "(setsid sh -c 'echo $$ >{0}_daemon; exec sleep 60' &); echo $$ >{0}; exec sleep 60"
    running = [await start(daemon.format("plain"))]
    finished = await start("sleep 60 & echo $! >finished", True)
    running.append(await start(daemon.format("keeping"), True))
    async with finished.communicate(b"", print, print):
        pass
    await trio.Path("parent").write_text(str(os.getpid()))
    await trio.sleep(60)

trio.run(main)
"""


def test_a_shared_watchdog_kills_only_running_commands(tmp_path: Path) -> None:
    """It spares the daemons of `keep_background`, and what such a command has left behind."""

    def pid_of(name: str) -> int:
        file = tmp_path / name
        return int(until_sync(lambda: file.exists() and file.read_text()))

    with subprocess.Popen([sys.executable, "-c", PARENT], cwd=tmp_path):
        killed = [pid_of(name) for name in ("plain", "plain_daemon", "keeping")]
        spared = [pid_of(name) for name in ("finished", "keeping_daemon")]
        os.kill(pid_of("parent"), signal.SIGKILL)
    until_sync(lambda: not any(map(is_alive, killed)))
    for pid in spared:
        assert is_alive(pid)
        os.kill(pid, signal.SIGKILL)


KILLED_WHILE_STARTING = """
import os, signal, trio
from hooks.processes.command import Command
from hooks.processes.watchdog import Watchdog

async def spawn_and_die(*arguments, **options):
    process = await trio.lowlevel.open_process(*arguments, **options)
    print(process.pid, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)

watchdog = Watchdog(trio.lowlevel.open_process)
trio.run(Command(["sleep", "600"], os.environ, spawn=spawn_and_die, watchdog=watchdog).start)
"""


def test_a_command_that_has_just_started_is_killed() -> None:
    """Its parent dies before it can report the command's session."""
    parent = subprocess.run([sys.executable, "-c", KILLED_WHILE_STARTING], stdout=subprocess.PIPE)
    until_sync(lambda: not is_alive(int(parent.stdout)))
