"""A subprocess for test_strays that adopts stray processes and runs commands.

It prints the results as one line of JSON and exits.
"""

import json
import os
import sys
from pathlib import Path

import trio

from hooks.handlers.orphans import StrayReaper
from hooks.handlers.shell import ShellRunner
from tests.harness.process_state import is_alive
from tests.harness.waiting import until
from tests.hooks.workbench import ListLog, attempt, definition

DAEMON = Path(__file__).with_name("daemon.py")


async def main(folder: Path, *before: str) -> None:
    """Run a slow command and, meanwhile, a quick one (prefixed by `before`) that leaves a daemon.

    If the file `helper` exists, also wait until `orphan`, which belongs to no handler, is reaped.
    """
    log = ListLog()
    strays = StrayReaper(log)
    assert strays.become_subreaper()
    runner = ShellRunner(dict(os.environ), log, spawn=strays.spawn)
    pid_file, resume = folder / "daemon", folder / "go-on"
    slow = definition(
        name="slow", type="shell", shell=True, timeout="30s",
        command=f"echo > {folder}/began; while [ ! -e {resume} ]; do sleep 0.05; done",
    )  # fmt: skip
    command = [*before, sys.executable, str(DAEMON), str(pid_file)]
    quick = definition(name="quick", type="shell", command=command, timeout="30s")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(strays.run)
        async with trio.open_nursery() as commands:
            commands.start_soon(runner.execute, attempt(slow))
            await until((folder / "began").exists)
            outcome = await runner.execute(attempt(quick))
            await until(lambda: pid_file.exists() and pid_file.read_text())
            pid = int(pid_file.read_text())
            await until(lambda: any(each.is_stray for each in strays._orphans.values()))
            spared = is_alive(pid)
            if (folder / "helper").exists():
                await until(lambda: is_reaped(folder / "orphan"))
            resume.touch()
        await until(lambda: not is_alive(pid))
        await until(lambda: not any(each.is_stray for each in strays._orphans.values()))  # reaped
        children = [
            pid for pid in os.listdir("/proc") if pid.isdigit() and parent(pid) == os.getpid()
        ]
        nursery.cancel_scope.cancel()
    logged = [fields for _, message, fields in log.lines if "left behind" in message]
    report = {
        "outcome": type(outcome).__name__,
        "spared": spared,
        "killed": strays.killed,
        "handlers": [fields["handler"] for fields in logged],
        "children": children,
    }
    print(json.dumps(report))


def is_reaped(pid_file: Path) -> bool:
    """Return whether the process whose pid is in `pid_file` has exited and been reaped."""
    pid = pid_file.read_text().strip() if pid_file.exists() else ""
    return bool(pid) and not Path(f"/proc/{pid}").exists()


def parent(pid: str) -> int:
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
    except OSError:
        return 0


if __name__ == "__main__":
    trio.run(main, Path(sys.argv[1]), *sys.argv[2:])
