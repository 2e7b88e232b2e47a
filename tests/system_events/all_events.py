"""A scenario that makes real nodes emit every type of cluster event.

    async with EventScenario.start(folder) as scenario:
        await scenario.cause_all_events()

Events are read from the log, deliveries from the handlers' records (`recording_handler.py`), and
the runs of file handlers from each node's attempt history.
"""

import os
import signal
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
import trio

from tests.harness import membership
from tests.harness.growing_files import complete_lines
from tests.harness.leaders import make_leader, slow_down_elections
from tests.harness.processes import NAMES, RealCluster, RealNode
from tests.harness.waiting import until
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import Unauthorized, Vetoed
from tremula.events.catalogue import CATALOGUE, TRIGGERED, TRIGGERED_TOPIC_HEADER
from tremula.events.event import Event
from tremula.events.publisher import payload

Fields = Mapping[str, Any]

COMMAND_FILE: Final = Path(__file__).with_name("recording_command.py")
COMMAND: Final = (
    r"""printf '%s %s %s %s\n' "$TREMULA_HOOK_REVISION" "$TREMULA_HOOK_TOPIC" """
    r""""${TREMULA_HOOK_TRIGGERED:--}" "$NODE" >> "$RECORDS/$TREMULA_HOOK_HANDLER" """
)
SETTINGS: Final = """
[raft]
election_timeout_min = "600ms"
election_timeout_max = "1200ms"
log_bytes_max = 4194304

[limits.hooks]
member_ttl = "3s"
keepalive = "500ms"
lease_margin = "500ms"
floor_checkpoint = "200ms"
disabled_retention = "200ms"
history_attempts_max = 10000
partition_events_max = 256
handler_events_max = 1024

[hooks]
watch_files = false
modules = ["{module}"]
"""
HANDLER: Final = """
[[hooks.handlers]]
name = "{name}"
pattern = "hooks.>"
start = "earliest"
version = {version}
timeout = "20s"
{keys}
"""
FAILS: Final = """
[[hooks.handlers]]
name = "fails"
pattern = "scenario.fail"
start = "earliest"
type = "shell"
command = ["false"]
max_attempts = 1
"""
DISABLED: Final = """
[[hooks.handlers]]
name = "disabled"
pattern = "hooks.>"
start = "earliest"
enabled = false
type = "shell"
command = ["true"]
"""
ON_KEYS: Final = """
[[hooks.handlers]]
name = "on-keys"
keys = "fed/"
on_reset = true
type = "shell"
command = ["true"]
"""
CALLED: Final = """
[[hooks.handlers]]
name = "called"
pattern = "scenario.call"
type = "in_process"
handler_id = "set_timer"
"""
REPORTS: Final = """
[[hooks.handlers]]
name = "reports"
pattern = "scenario.report"
start = "earliest"
type = "shell"
command = ["true"]
report_executions = true
"""
UNREACHABLE: Final = """
[[hooks.handlers]]
name = "away"
pattern = "scenario.away"
start = "earliest"
type = "webhook"
url = "http://127.0.0.1:1"
backoff = ["100ms"]
on_failure = "block"
breaker_failures = 0
disable_after = "1s"

[hooks.webhooks]
open_networks = ["127.0.0.1/32"]
"""
ADDED: Final = """
[[hooks.handlers]]
name = "added"
pattern = "scenario.nothing"
type = "shell"
command = ["true"]
"""
IN_PROCESS: Final = 'type = "in_process"\nhandler_id = "note"'
SHELL: Final = 'type = "shell"\nenv = ["RECORDS", "NODE"]'
LEADER_SCOPE: Final = 'scope = "leader"'
FILL_BYTES: Final = 900_000  # per publish; together enough to compact the Raft log
FILL_COUNT: Final = 9
CAPPED: Final = 5  # the number of oldest events that the retention cap removes
TTL_MS: Final = 300


class Record(NamedTuple):
    """A record of one event delivered to a handler on a node."""

    revision: int
    topic: str
    triggered: bool
    node: str


def settings(folder: Path, node: str, version: int, hold_ms: int | None, more: str = "") -> str:
    """Return a node's configuration.

    If `hold_ms` is None, events are delivered singly and at once, with cluster and node scopes
    only. Otherwise they are batched (or, for file handlers, debounced) for that long.
    """
    command = f"command = '''{COMMAND}'''\nshell = true"
    batching, debounce, after = "", "debounce = '0s'", "debounce = '0s'"
    if hold_ms is not None:
        batching = f"batch_max = 256\nbatch_wait = '{hold_ms}ms'"
        command = f'command = ["{sys.executable}", "-I", "{COMMAND_FILE}"]'
    if hold_ms:
        debounce = f"debounce = '{hold_ms}ms'"
        after = 'debounce = "0s"\nafter = "python"'
    hosts = f'type = "file"\npath = "{folder}/hosts-{node}"\nsource = "hosts/"\n{after}'
    members = f'type = "file"\npath = "{folder}/members-{node}"\n{debounce}'
    handlers = {
        "python": f"{IN_PROCESS}\n{batching}",
        "command": f"{SHELL}\n{command}\n{batching}",
        "hosts": hosts,
        "members": members,
    }
    if hold_ms is not None:
        handlers["python-leading"] = f"{LEADER_SCOPE}\n{handlers['python']}"
        handlers["command-leading"] = f"{LEADER_SCOPE}\n{handlers['command']}"
    text = (
        SETTINGS.format(module="tests.system_events.recording_handler")
        + FAILS
        + DISABLED
        + ON_KEYS
        + CALLED
        + REPORTS
        + UNREACHABLE
        + more
    )
    return text + "".join(
        HANDLER.format(name=name, version=version, keys=keys) for name, keys in handlers.items()
    )


class EventScenario:
    """Drives a cluster through every event type and collects the events from its log."""

    def __init__(self, cluster: RealCluster, client: TrioClient, *, files_follow: bool) -> None:
        """With `files_follow`, files are rendered without delay and checked along the way."""
        self.cluster = cluster
        self.client = client
        self.events: dict[int, Event] = {}  # cluster events, by revision
        self.newest = 0
        self._checks_files = files_follow

    @classmethod
    @asynccontextmanager
    async def start(cls, folder: Path, hold_ms: int | None = None) -> AsyncIterator[EventScenario]:
        """Start three nodes with the handlers of `settings`, and wait for their start events."""
        cluster = RealCluster(folder)
        (folder / "records").mkdir()
        for name, node in cluster.nodes.items():
            node.settings = settings(folder, name, 1, hold_ms)
            node.environment = {"RECORDS": str(folder / "records"), "NODE": name}
        slow_down_elections(cluster)
        async with cluster, cluster.client() as client:
            scenario = cls(cluster, client, files_follow=hold_ms is None)
            await scenario.until("hooks.system.node_started", count=len(NAMES))
            yield scenario

    # Reading the log

    async def read(self) -> None:
        """Read all new cluster events from the log."""
        following = self.newest + 1
        while True:
            page, following, newest = await self.client.read_events(following, pattern="hooks.>")
            self.events |= {event.revision: event for event in page}
            if following > newest:
                self.newest = newest
                return

    async def until(
        self,
        topic: str,
        matches: Callable[[Fields], object] = lambda fields: True,
        *,
        after: int = 0,
        count: int = 1,
    ) -> Event:
        """Wait for `count` events of a topic whose payload matches, and return the last."""
        assert topic in CATALOGUE, topic

        async def check() -> Event | None:
            await self.read()
            found = [
                event
                for event in self.events.values()
                if event.revision > after and event.topic == topic and matches(payload(event))
            ]
            return found[-1] if len(found) >= count else None

        return await until(check, f"{topic} is in the log")

    async def until_reloaded(self, node: RealNode, after: int) -> None:
        """Wait until a node reports a successful reload."""
        event = await self.until(
            "hooks.system.config_reloaded", lambda fields: fields["node"] == node.name, after=after
        )
        assert payload(event)["accepted"], payload(event)

    def expected(self) -> dict[int, tuple[str, bool]]:
        """Return the expected deliveries by revision: the topic, and whether it was triggered."""
        return {revision: _as_delivered(event) for revision, event in self.events.items()}

    def keys(self) -> dict[int, str]:
        """Return each event's ordering key."""
        return {
            revision: e.topic if e.key is None else e.key for revision, e in self.events.items()
        }

    async def until_handled(self, handlers: Iterable[str], revisions: Iterable[int]) -> None:
        """Wait until the handlers have finished all of these events."""
        for handler in handlers:
            for revision in sorted(revisions):
                handled = await self.client.wait_handled(handler, revision, timeout="30s")
                assert handled.is_done, f"{handled}: {self.events[revision]}"

    async def until_no_lag(self, handlers: Iterable[str]) -> None:
        """Wait until the handlers have no lag."""

        async def check() -> bool:
            rows = {row["handler"]: row for row in await self.client.hooks.metrics()}
            return all(rows[handler]["lag"] == 0 for handler in handlers)

        await until(check, "the handlers have no lag")

    # Causing events

    async def cause_all_events(self) -> str:
        """Cause an event of every type, and return the final leader.

        The leader stays up throughout. Of the other nodes, one is killed and one is stopped.
        """
        before = await self.cluster.leader()
        leader, victim = (name for name in "bca" if name != before)  # a stall would depose a
        await make_leader(self.cluster, leader)
        await self.until("hooks.cluster.leader_elected", lambda f: f["new_leader"] == leader)
        await self._retention()
        await self._handlers()
        await self._invalid_token(leader)
        await self._vetoes()
        await self.client.put("fed/1", b"")
        await self.until("hooks.group.key_changed")
        await self.client.hooks.resync("on-keys")
        await self.until("hooks.group.reset")
        await self.client.call("called", True)
        await self.until("hooks.group.timer_fired")
        await self._locks()
        await self._webhooks()
        await self._jobs()
        await self._reloads(self.cluster.nodes[leader])
        await self.cluster.kill(victim)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._snapshots, leader)
            nursery.start_soon(self._members)
            nursery.start_soon(self._keys)
            nursery.start_soon(self._health, victim, "unreachable")
        await self.cluster.start(victim)
        await self.until("hooks.system.snapshot_installed", lambda f: f["node"] == victim)
        await self._health(victim, "healthy")
        await self.cluster.stop(before)
        await self.until("hooks.system.node_stopped", lambda f: f["node"] == before)
        (self.cluster.nodes[before].data_dir / "damaged").touch()
        await self.cluster.start(before)
        await self.until("hooks.system.state_repaired", lambda f: f["node"] == before)
        await self.until("hooks.system.node_started", lambda f: f["node"] == before, count=2)
        await self.client.put("hosts/kept", b"10.0.0.9")
        await self.read()
        return leader

    async def _retention(self) -> None:
        """Cap retention so that a disabled handler loses events, then replay one event."""
        await self.client.group("stalled").create(">", start="earliest", protected=False)
        await self.read()
        await self.client.request("retention.cap", [self.newest - CAPPED])
        event = await self.until("hooks.system.retention_capped")
        await self.client.request("retention.cap", [None])
        assert payload(event)["groups"] == ["hook.disabled"]
        last = self.newest
        await self.client.request("replay.start", ["stalled", last, last])
        await self.until("hooks.group.event_replayed")

    async def _webhooks(self) -> None:
        """Let a webhook fail until it is disabled and abandoned, and enable it after a loss."""
        client = self.client
        await client.publish("scenario.away", b"")  # its receiver is down
        await self.until("hooks.webhook.disabling")
        await self.until("hooks.webhook.abandoned")
        await client.publish("scenario.away", b"")
        await client.request("retention.set", ["scenario.away", None, 1])

        async def has_lost() -> object:
            return (await client.group("hook.away").describe())["lost"]

        await client.group("stalled").delete()
        await until(has_lost)
        assert await client.hooks.enable("away", "latest")
        await self.until("hooks.webhook.gap")

    async def _handlers(self) -> None:
        """Fail and redrive an event, disable and enable a handler, and trigger an event."""
        hooks, client = self.client.hooks, self.client
        await hooks.set_publish_topics(["hooks.>"])
        await self.until("hooks.system.settings_changed")
        revision = await client.publish("scenario.fail", b"", key="k")
        await self.until("hooks.hook.failed", lambda f: f["revision"] == revision)
        assert await hooks.disable("fails", "for a while")
        await self.until("hooks.hook.disabled")
        await client.group("hook.fails").redrive([revision])
        await self.until("hooks.group.event_redriven")
        assert await hooks.enable("fails")
        await self.until("hooks.hook.enabled")
        await self.until("hooks.hook.failed", count=2)
        await hooks.trigger("hooks.kv.write_committed", {"by": "hand"}, key="hosts/never")
        await self.until(TRIGGERED)
        revision = await client.publish("scenario.report", b"", key="k")
        await self.until("hooks.hook.executed", lambda f: f["revision"] == revision)

    async def _invalid_token(self, node: str) -> None:
        """Connect with an invalid token."""
        options = ClientOptions(token="in.valid", timeout="5s")
        endpoints, tls = [self.cluster.endpoint(node)], self.cluster.context()
        async with open_trio_client(endpoints, tls=tls, options=options) as client:
            with pytest.raises(Unauthorized):
                await client.status()
        await self.until("hooks.audit.refused", lambda f: f["node"] == node)

    async def _vetoes(self) -> None:
        """Have a rule veto a write, then override it with break-glass."""
        rule = {"name": "never", "operations": ["put"], "keys": "never/", "require": "false"}
        await self.client.request("veto.set", [rule])
        with pytest.raises(Vetoed):
            await self.client.put("never/written", b"")
        await self.until("hooks.veto.refused")
        await self.client.breaking_glass("a test").put("never/written", b"")
        await self.until("hooks.veto.overridden")
        await self.until("hooks.veto.changed")

    async def _locks(self) -> None:
        """Release a lock, and have its next holder lose it."""
        for key in ("lock/1", "lock/2"):
            await self.client.request("lock.acquire", [key, b"", 60_000])
        await self.client.request("lock.release", ["lock/1", True])
        await self.client.request("lease.revoke", [2])
        await self.until("hooks.lock.lost")

    async def _jobs(self) -> None:
        """Complete, dead-letter, cancel (one waiting, one running) and move jobs."""
        request, worker = self.client.request, ["job.work", "w"]
        done, dead, waiting, running = [
            (await request("job.submit", ["work", f"job.{number}", b""]))[0] for number in range(4)
        ]
        await request("job.cancel", ["work", [waiting]])
        await request("group.join", [*worker, 60_000])
        token, _, items, _ = await request("group.fetch", [*worker, 3, 1_000, 0])
        assert [item[1][0] for item in items] == [done, dead, running]
        await request("job.cancel", ["work", [running]])
        settlements = [[done, token, "ack", None], [dead, token, "dead", "no"]]
        assert await request("group.settle", [*worker, settlements, []]) == []
        await self.until("hooks.job.cancelling")
        job_id, _ = await request("job.submit", ["work", "job.moved", b""])
        await request("queue.define", ["elsewhere"])
        assert await request("job.move", ["work", [job_id], "elsewhere"]) == 1

    async def _reloads(self, node: RealNode) -> None:
        """Add a handler to a node and remove it again, reloading by signal."""
        before = node.settings
        for text, topic in (
            (before + ADDED, "hooks.hook.registered"),
            (before, "hooks.hook.removed"),
        ):
            after, node.settings = self.newest, text
            reload(node)
            await self.until(topic, lambda f: f["handler"] == "added")
            await self.until_reloaded(node, after)

    async def _snapshots(self, leader: str) -> None:
        """Write enough that the leader compacts its Raft log past the killed node's position."""
        async with trio.open_nursery() as nursery:
            for _ in range(FILL_COUNT):
                nursery.start_soon(self.client.publish, "scenario.fill", os.urandom(FILL_BYTES))
        await self.until("hooks.system.snapshot_created", lambda f: f["node"] == leader)

    async def _members(self) -> None:
        """Add, promote and remove a fourth node, which has a module that fails to load."""
        name = "d"
        node = self.cluster.add(name, joins=True)
        node.settings = SETTINGS.format(module="tests.system_events.nowhere")
        await node.start()
        await membership.add_learner(self.cluster, self.client, name)
        await self.until("hooks.cluster.node_added")
        await self.until("hooks.hook.load_failed", lambda f: f["node"] == name)
        await self._check_files("members", name)
        await membership.promote(self.client, name)
        await membership.remove(self.client, name)
        await self.until("hooks.cluster.node_removed")
        changed = "hooks.cluster.membership_changed"
        for change in ("added_learner", "promoted", "removed"):
            await self.until(changed, lambda f, change=change: f["change_type"] == change)  # type: ignore[misc]
        await self._check_files("members", name, is_present=False)
        await self.cluster.kill(name)
        del self.cluster.nodes[name]

    async def _keys(self) -> None:
        """Put and delete one key, and let another expire."""
        client = self.client
        await client.put("hosts/web", b"10.0.0.1")
        await self._check_files("hosts", "web")
        await client.delete("hosts/web")
        await self.until("hooks.kv.delete_committed")
        await self._check_files("hosts", "web", is_present=False)
        await client.put("hosts/brief", b"10.0.0.2", ttl=f"{TTL_MS}ms")
        await self.until("hooks.kv.ttl_expired")
        await self._check_files("hosts", "brief", is_present=False)

    async def _health(self, name: str, state: str) -> None:
        await self.until(
            "hooks.system.health_changed", lambda f: (f["node"], f["current"]) == (name, state)
        )

    async def _check_files(self, file: str, text: str, *, is_present: bool = True) -> None:
        if self._checks_files:
            up = [name for name in NAMES if self.cluster.nodes[name].running]
            await self.until_files_contain(file, text, up, is_present=is_present)

    async def until_files_contain(
        self, file: str, text: str, names: Iterable[str] = NAMES, *, is_present: bool = True
    ) -> None:
        """Wait until a name is present in (or absent from) the file on each of these nodes."""

        async def check() -> bool:
            return all(self.file_contains(file, name, text) == is_present for name in names)

        await until(check, f"{file} {'shows' if is_present else 'does not show'} {text}")

    def file_contains(self, file: str, node: str, text: str) -> bool:
        """Return whether a node's file contains a name."""
        path = self.cluster.folder / f"{file}-{node}"
        return path.exists() and text in path.read_text().split()

    # Handler results

    def records(self, handler: str) -> list[Record]:
        """Return a handler's recorded deliveries on all nodes, oldest first."""
        path = self.cluster.folder / "records" / handler
        lines = [line.split() for line in complete_lines(path)]
        return [
            Record(int(revision), topic, mark == "1", by) for revision, topic, mark, by in lines
        ]

    async def attempts(self, handler: str, node: str) -> list[int]:
        """Return the revisions that a handler completed on a node, oldest first."""
        async with self.cluster.client(node) as client:
            past = (await client.hooks.history(handler, 10_000))["attempts"]
        return [each["revision"] for each in reversed(past) if each["outcome"] == "done"]


def reload(node: RealNode) -> None:
    """Rewrite a running node's configuration file and send it SIGHUP."""
    node.file.write_text(node.config_text())
    node.send_signal(signal.SIGHUP)


def _as_delivered(event: Event) -> tuple[str, bool]:
    """Return the topic that handlers see for an event, and whether it was triggered."""
    if event.topic != TRIGGERED:
        return event.topic, False
    return event.data[2][TRIGGERED_TOPIC_HEADER], True
