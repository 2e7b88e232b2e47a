"""Harmful handlers on a real node: each failure is reported, leaves nothing behind, and affects no
other handler.

A single node is the leader throughout. If a handler blocked its event loop for long, its term would
end.
"""

import sys
from pathlib import Path
from typing import Any

import pytest

from tests.harness.leaders import status_of
from tests.harness.paths import ROOT
from tests.harness.process_state import is_alive
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.hooks.handlers.harmful_handlers import GIANT_BYTES, LONG_TIMEOUT_MS, TIMEOUT_MS
from tremula.client import TrioClient
from tremula.errors import Rejected
from tremula.limits.events import EFFECT_HOPS_MAX

pytestmark = pytest.mark.slow

DAEMON = Path(__file__).with_name("daemon.py")
SETTINGS = f"""
[limits.hooks]
handler_timeout_max = "{LONG_TIMEOUT_MS}ms"
drain_max = "{2 * LONG_TIMEOUT_MS}ms"
shell_grace = "500ms"

[hooks]
modules = ["tests.hooks.handlers.harmful_handlers"]
"""
SHELL = """
[[hooks.handlers]]
name = "{name}"
pattern = "harm.shell-{topic}"
type = "shell"
start = "earliest"
max_attempts = 1
timeout = "{timeout_ms}ms"
env = ["RUNS_FOLDER"]
{keys}
"""
ALLOCATE = (
    "import sys\\ntry:\\n    x = bytearray(900 << 20)\\nexcept MemoryError:"
    "\\n    sys.exit('no memory left')"
)
SEGFAULT = "import ctypes; ctypes.string_at(0)"
COMMANDS = {
    "shell-prints": "command = \"head -c 104857600 /dev/zero | tr '\\\\0' x\"\nshell = true",
    "ignores": (
        "command = \"trap '' TERM; echo $$ > FOLDER/ignores; while :; do sleep 1; done\"\n"
        "shell = true"
    ),
    "daemon": f'command = ["{sys.executable}", "{DAEMON}", "FOLDER/shell"]',
    "shell-exits": 'command = ["false"]',
    "shell-segfaults": f'command = ["{sys.executable}", "-c", "{SEGFAULT}"]',
    "allocates": (
        f'command = ["{sys.executable}", "-c", "{ALLOCATE}"]\nmemory_bytes_max = 268435456'
    ),
}
FILES = """
[[hooks.handlers]]
name = "hosts"
type = "file"
path = "FOLDER/hosts"
source = "hosts/"

[[hooks.handlers]]
name = "members"
type = "file"
path = "FOLDER/members.json"
renderer = "file_sd"
port = 9100
"""


def make_cluster(folder: Path, *, tls: bool = False) -> RealCluster:
    handlers = "".join(
        SHELL.format(
            name=name,
            topic=name.removeprefix("shell-"),
            timeout_ms=TIMEOUT_MS if name == "ignores" else LONG_TIMEOUT_MS,
            keys=keys.replace("FOLDER", str(folder)),
        )
        for name, keys in COMMANDS.items()
    )
    handlers += FILES.replace("FOLDER", str(folder))
    environment = {"RUNS_FOLDER": str(folder), "PYTHONPATH": str(ROOT)}
    settings = SETTINGS + handlers
    return RealCluster(folder, ("a",), tls=tls, settings=settings, environment=environment)


async def dead_letter_error(client: TrioClient, handler: str) -> str:
    """Wait for the handler's only dead letter, and return its error."""

    async def ask() -> list[dict[str, Any]]:
        try:
            return await client.group(f"hook.{handler}").dead_letters()
        except Rejected:  # the node has just started, and the group does not exist yet
            return []

    (letter,) = await until(ask, f"{handler} has a dead letter")
    return str(letter["error"])


async def check_good_handler(client: TrioClient, key: str) -> None:
    """Publish an event and wait until the good handler has handled it."""
    await client.publish("harm.good", b"", key=key)

    async def ask() -> object:
        return await client.get(f"good/{key}")

    await until(ask, "the good handler handles its event")


def children(pid: int) -> list[int]:
    """Return the pids of all descendants of a process."""
    parents: dict[int, int] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = stat.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if fields[0] != "Z":
            parents[int(stat.parent.name)] = int(fields[1])
    found = [pid]
    for parent in found:
        found += [child for child, of in parents.items() if of == parent and child not in found]
    return found[1:]


HARM = {  # topic: (handler, text in its dead letter)
    "harm.aborts": ("aborts", "SIGABRT"),
    "harm.segfaults": ("segfaults", "SIGSEGV"),
    "harm.exits": ("exits", "the handler host died: exit status 0"),
    "harm.blocks": ("blocks", "timeout"),
    "harm.object": ("returns_an_object", "returned object"),
    "harm.huge": ("returns_huge_effects", "effects of 67108"),
    "harm.types": ("returns_wrong_types", "can not serialize"),
    "harm.shell-ignores": (
        "ignores",
        f"stopped at its timeout of {TIMEOUT_MS} ms (killed by SIGKILL)",
    ),
    "harm.shell-exits": ("shell-exits", "exit status 1"),
    "harm.shell-segfaults": ("shell-segfaults", "killed by SIGSEGV"),
    "harm.shell-allocates": ("allocates", "exit status 1: no memory left"),
}


async def test_every_failure_is_reported_and_contained(tmp_path: Path) -> None:
    """A crash, exit, hang, invalid result, memory overrun or ignored SIGTERM becomes a dead letter
    that names the cause. The node stays leader, good handlers continue, and no process is left."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        before = await status_of(cluster, "a")
        for topic in HARM:
            await client.publish(topic, b"", key="k")
        await check_good_handler(client, "while")
        for handler, report in HARM.values():
            assert report in await dead_letter_error(client, handler), handler
        await check_good_handler(client, "after")
        after = await status_of(cluster, "a")
        assert (after["role"], after["term"]) == ("leader", before["term"])
        deaf = read_pid(tmp_path / "ignores")
        assert deaf is not None
        assert not is_alive(deaf)
        await only_hosts_are_left(cluster)


async def test_a_flood_of_output_is_drained_and_kept_short(tmp_path: Path) -> None:
    """100 MB from a function and from a command: both succeed, the node's log stays small."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        for topic in ("harm.prints", "harm.shell-prints"):
            await client.publish(topic, b"", key="k")
        await check_good_handler(client, "while")
        await completed(client, "shell-prints")
        await until_handler_finished(client, "prints")
        assert f"stdout_bytes={GIANT_BYTES}" in cluster.nodes["a"].log()
        await check_good_handler(client, "after")


async def test_a_daemon_is_found_and_killed(tmp_path: Path) -> None:
    """A daemon started by a command or a function is killed, even in a new process group and
    session."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        for topic in ("harm.shell-daemon", "harm.daemon"):
            await client.publish(topic, b"", key="k")
        await completed(client, "daemon")
        await completed(client, "starts_a_daemon")
        for name in ("shell", "python"):
            note = tmp_path / name

            async def gone(note: Path = note) -> bool:
                pid = read_pid(note)
                return pid is not None and not is_alive(pid)

            await until(gone, f"the daemon of {name} is gone")
        log = cluster.nodes["a"].log  # the node logs after it has sent the signal
        await until(lambda: log().count("a process that a handler left behind is killed") >= 2)
        assert "handler=daemon" in log()
        await check_good_handler(client, "after")
        await only_hosts_are_left(cluster)


async def test_files_follow_the_state(tmp_path: Path) -> None:
    """Files are rendered at startup, and again when a key under the prefix changes."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        hosts, members = tmp_path / "hosts", tmp_path / "members.json"
        await until_file_contains(members, "127.0.0.1:9100")
        await until_file_contains(hosts, "Made by the handler hosts")
        for number in range(3):
            await client.put(f"hosts/web-{number}", b"10.0.0.%d" % number)
        await client.put("hosts/bad", b"no address")
        await until_file_contains(hosts, "10.0.0.2\tweb-2\n")
        await client.delete("hosts/web-1")
        await until_file_contains(hosts, "10.0.0.0\tweb-0\n10.0.0.2\tweb-2\n")
        await cluster.until_logged("a", "left out of a rendered file handler=hosts count=1")


async def until_file_contains(path: Path, text: str) -> None:
    """Wait until a file exists and contains `text`."""

    async def ask() -> bool:
        return text in text_of(path)

    await until(ask, f"{path.name} shows {text!r}")


def text_of(path: Path) -> str:
    """Return a file's text, or an empty string if it does not exist."""
    return path.read_text() if path.exists() else ""


@pytest.mark.parametrize(("tls", "actor"), [(False, "anonymous"), (True, "a")])
async def test_handlers_reach_their_node(tmp_path: Path, tls: bool, actor: str) -> None:
    """Async and sync handlers write through `context.client`, and the writes name the causing
    event."""
    async with make_cluster(tmp_path, tls=tls) as cluster, cluster.client() as client:
        revision = await client.publish("harm.client", b"", key="k", correlation_id="order-1")
        await completed(client, "writes")
        await completed(client, "writes_sync")
        events, _, _ = await client.read_events(revision, pattern="hooks.kv.write_committed")
        caused = [(e.key, e.actor, e.correlation_id, e.causation_id, e.hops) for e in events]
        assert sorted(caused) == [
            ("client-sync/k", actor, "order-1", revision, 1),
            ("client/k", actor, "order-1", revision, 1),
        ]


async def test_a_handler_that_feeds_itself_through_its_client_is_stopped(tmp_path: Path) -> None:
    """Requests count toward the hop limit, as effects do."""
    async with make_cluster(tmp_path) as cluster, cluster.client() as client:
        first = await client.publish("harm.feeds", b"", key="k")
        assert "hops_exceeded" in await dead_letter_error(client, "feeds_itself")
        events, _, _ = await client.read_events(first, pattern="harm.feeds")
        assert [event.hops for event in events] == list(range(EFFECT_HOPS_MAX + 1))


async def completed(client: TrioClient, handler: str) -> None:
    """Wait until a handler has completed its one event."""
    row = await until_handler_finished(client, handler)
    assert row["completed"] == 1, await dead_letter_error(client, handler)


async def until_handler_finished(client: TrioClient, handler: str) -> dict[str, Any]:
    async def ask() -> dict[str, Any] | None:
        rows = await client.request("hooks.metrics")
        (row,) = [row for row in rows if row["handler"] == handler]
        return row if row["completed"] + row["dead_letters"] == 1 else None

    return await until(ask, f"{handler} ends its event")


async def only_hosts_are_left(cluster: RealCluster) -> None:
    """Wait until every descendant of the node is a handler host, or its one watchdog."""

    async def ask() -> bool:
        below = [command_of(pid) for pid in children(cluster.nodes["a"].pid)]
        others = [command for command in below if "hooks.handlers.host_main" not in command]
        return len(others) <= 1 and all("watchdog" in command for command in others)

    await until(ask, "only handler hosts are left")


def read_pid(note: Path) -> int | None:
    """Return the pid in a file, or None if it has not been written yet."""
    text = note.read_text() if note.exists() else ""
    return int(text) if text.strip() else None


def command_of(pid: int) -> str:
    """Return the command line of a process."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return "ended"
    return b" ".join(words).decode(errors="replace")
