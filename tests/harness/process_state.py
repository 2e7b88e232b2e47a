"""Inspect the processes that nodes and handlers have started."""

from pathlib import Path


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def hosts_of(pid: int) -> list[int]:
    """Return the pids of the processes that run a node's handlers."""
    return [
        runner
        for template in children_of(pid)
        for keeper in children_of(template)
        for runner in children_of(keeper)
    ]


def children_of(pid: int) -> list[int]:
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                parent = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
                command = (entry / "cmdline").read_text()
            except OSError, IndexError:
                continue
            if parent == pid and "host_main" in command:
                found.append(int(entry.name))
    return found
