"""Publish events about a node, such as its start, stop, snapshots, reloads and audit events.

The leader also reports unreachable members. Nothing waits for a report. One task sends them in
order, and retries each under the same number until the outcome is definite
(hooks/replicated/reports.py drops duplicates). An event's time is when it was logged, so a node
that starts without a quorum is reported once there is one.

The same task proposes the *capture rules* of the node's configuration if the cluster has none yet.
These say how much of each value the event log keeps.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import trio

from cluster.core.machine.machine import Machine
from cluster.core.members.reachability import Reachability
from cluster.core.metrics.counters import RateLimitedCounters
from cluster.core.node.local_client import SYSTEM, LocalClient
from cluster.core.raft.core import Core
from cluster.core.system.logs import NodeLog
from hooks import capture
from hooks.replicated import reports
from tremula.errors import TremulaError
from tremula.events.catalogue import AUDIT_TOPIC_PREFIX, HOOK_TOPIC_PREFIX
from tremula.events.event import (
    AUDIT_CHANGED,
    AUDIT_COMMANDS_RAN,
    AUDIT_REFUSED,
    SYSTEM_CONFIG_RELOADED,
    SYSTEM_NODE_STARTED,
    SYSTEM_NODE_STOPPED,
    SYSTEM_SNAPSHOT_CREATED,
    SYSTEM_SNAPSHOT_INSTALLED,
    SYSTEM_STATE_REPAIRED,
    VETO_OVERRIDDEN,
)
from tremula.limits.events import REPORT_TEXT_BYTES_MAX, REPORT_TEXTS_MAX
from tremula.values.encoding import shorten
from tremula.values.rejection import Rejection

POLL_INTERVAL_S: Final = 0.5
BACKOFF_S: Final = 0.1  # between two attempts
STOP_TIMEOUT_S: Final = 1.0
"""How long a node tries to publish the event that it is stopping."""
SNAPSHOT_EVERY_S: Final = 10.0
"""Under load the log is compacted every few seconds.

Only the newest snapshot in this interval is reported, because a report is itself an entry, and its
handlers may write more.
"""
WAITING_MAX: Final = 64
"""Reports that may wait for a leader. Beyond that, the oldest are dropped."""


class EventReport(NamedTuple):
    """An event to publish."""

    code: int
    data: Sequence[object]
    actor: str = SYSTEM
    hops: int = 0  # the length of the chain of effects that led to it


@dataclass(eq=False, repr=False)
class NodeReporter:
    """The reporting methods only queue a report, and `run` sends it."""

    name: str
    start: int  # a number that differs for each start of this node
    core: Core
    machine: Callable[[], Machine]
    client: LocalClient
    log: NodeLog

    def __post_init__(self) -> None:
        self._number = 0
        self._is_held = True
        self._waiting: list[EventReport] = []
        self._rules: Sequence[capture.PrefixRule] = ()  # capture rules that were just loaded
        self._snapshot: tuple[int, int, int] | None = None
        self._snapshot_at = float("-inf")  # when the next one may be reported
        self._refusals: RateLimitedCounters[tuple[str, str | None]] = RateLimitedCounters()
        self._commands: RateLimitedCounters[str] = RateLimitedCounters()
        self._sending = trio.Lock()
        self._wake = trio.Event()
        self._reachability = Reachability()

    # --- reports ---

    def node_started(self, version: str, uid: str) -> None:
        self._enqueue(SYSTEM_NODE_STARTED, (version, uid))

    def seed_capture(self, rules: Sequence[capture.PrefixRule]) -> None:
        """Queue the capture rules that were just read from the configuration file."""
        self._rules = rules
        self._wake.set()

    def leader_changed(self) -> None:
        """Send waiting reports now instead of at the next poll."""
        self._wake.set()

    def snapshot_created(self, index: int, term: int, size_bytes: int) -> None:
        """Report that the Raft log was compacted up to `index`."""
        self._snapshot = index, term, size_bytes

    def snapshot_installed(
        self, index: int, term: int, size_bytes: int, sender: str | None
    ) -> None:
        """Report that this node has installed another node's state."""
        self._enqueue(SYSTEM_SNAPSHOT_INSTALLED, (index, term, size_bytes, sender))

    def state_repaired(self, damage: str, source: str) -> None:
        """Report that a snapshot has replaced this node's damaged state."""
        self._enqueue(SYSTEM_STATE_REPAIRED, (_short(damage), source))

    def config_reloaded(
        self, accepted: bool, changes: Sequence[str], problems: Sequence[str]
    ) -> None:
        """Report a reload. A configuration that was not accepted changes nothing."""
        self._enqueue(SYSTEM_CONFIG_RELOADED, (accepted, _texts(changes), _texts(problems)))

    def report_change(
        self, principal: str, request: str, name: str | None, override: str | None = None
    ) -> None:
        """Audit an action that is not an operation of the log.

        `override` is the caller's reason for bypassing the veto rules.
        """
        self._enqueue(AUDIT_CHANGED, (request, name), principal)
        if override is not None:
            self._enqueue(VETO_OVERRIDDEN, (request, name, override), principal)

    def report_refusal(self, principal: str, grant: str | None) -> None:
        """Count a request that lacked a grant or valid credentials."""
        action = None if grant is None else grant.partition(":")[0]
        self._refusals.record((principal, action), example=grant)

    def command_ended(self, handler: str, topic: str, hops: int, *, failed: bool) -> None:
        """Count a handler's command that ran for an event of `topic`.

        Commands for such reports are not counted, or a handler of all events would trigger itself
        forever.
        """
        if not topic.startswith((HOOK_TOPIC_PREFIX, AUDIT_TOPIC_PREFIX)):
            self._commands.record(handler, failed=failed, hops=hops)

    async def node_stopped(self, reason: str) -> None:
        """Send the remaining reports and the stop, within STOP_TIMEOUT_S, if there is a leader."""
        if not self._can_propose():
            return
        self._enqueue_counts(now=float("inf"))
        with trio.move_on_after(STOP_TIMEOUT_S):
            with trio.move_on_after(STOP_TIMEOUT_S / 2):
                await self._send_waiting()
            async with self._sending:
                await self._send(EventReport(SYSTEM_NODE_STOPPED, (_short(reason),)))

    def _enqueue(
        self, code: int, data: Sequence[object], actor: str = SYSTEM, hops: int = 0
    ) -> None:
        if len(self._waiting) >= WAITING_MAX:
            del self._waiting[0]
        self._waiting.append(EventReport(code, data, actor, hops))
        self._wake.set()

    # --- sending ---

    def release(self) -> None:
        """Start sending the queued reports, because the node's handlers can now get them."""
        self._is_held = False
        self._wake.set()

    async def run(self) -> None:
        """Send reports until cancelled."""
        while True:
            rules, self._rules = self._rules, ()
            if rules:
                await self._seed(rules)
            with trio.move_on_after(POLL_INTERVAL_S):
                await self._wake.wait()
            self._wake = trio.Event()
            if not self._can_propose():
                self._reachability.forget()
                continue
            self._enqueue_snapshot()
            self._enqueue_counts(trio.current_time())
            if not self._is_held:
                await self._send_waiting()
            await self._report_reachability()

    async def _send_waiting(self) -> None:
        while self._waiting:
            async with self._sending:
                if self._waiting:  # at a stop, two tasks send
                    await self._send(self._waiting.pop(0))

    def _can_propose(self) -> bool:
        return self.core.leader is not None and self.core.role != "outsider"

    def _enqueue_snapshot(self) -> None:
        now = trio.current_time()
        if self._snapshot is not None and now >= self._snapshot_at:
            self._enqueue(SYSTEM_SNAPSHOT_CREATED, self._snapshot)
            self._snapshot, self._snapshot_at = None, now + SNAPSHOT_EVERY_S

    def _enqueue_counts(self, now: float) -> None:
        for who, count in self._refusals.due(now):
            principal = None if who is None else _short(who[0])
            grant = None if count.example is None else _short(count.example)
            self._enqueue(AUDIT_REFUSED, (principal, grant, count.times))
        for handler, count in self._commands.due(now):
            self._enqueue(
                AUDIT_COMMANDS_RAN, (handler, count.times, count.failures), hops=count.hops
            )

    async def _send(self, report: EventReport) -> None:
        """Send a report, and retry under the same number until the outcome is definite."""
        self._number += 1
        code, data, actor, hops = report
        arguments = [code, self.name, self.start, self._number, list(data)]
        while True:
            if self._can_propose():
                result = await self.client.propose(
                    "system.report", arguments, actor=actor, hops=hops
                )
                if isinstance(result, Rejection):
                    self.log.warning("a report was refused", code=code, reason=str(result))
                if not isinstance(result, TremulaError):
                    return
            await trio.sleep(BACKOFF_S)

    # --- member health and capture rules ---

    async def _report_reachability(self) -> None:
        """Report changes of reachability, one attempt each.

        The next poll retries what still holds.
        """
        core = self.core
        if not core.ready_to_lead:
            self._reachability.forget()
            return
        # A suspended or hung process keeps its connections, but does not respond.
        connected = {
            n: peer.connected and core.is_responsive(n) for n, peer in core.progress().items()
        }
        known = reports.unhealthy(self.machine().connection)
        for change in self._reachability.due(trio.current_time(), self.name, connected, known):
            self.log.info("health", member=change.node, state=change.state)
            await self.client.propose("health.report", change)

    async def _seed(self, rules: Sequence[capture.PrefixRule]) -> None:
        """Seed the cluster's capture rules.

        The first node's rules win, and others log differences.
        """
        while not capture.is_configured(self.machine().connection):
            if self._can_propose():
                seeds = [list(rule) for rule in rules]
                result = await self.client.propose("capture.seed", [seeds])
                if isinstance(result, Rejection):
                    self.log.warning("the capture rules were refused", reason=str(result))
                    return
            await trio.sleep(BACKOFF_S)
        if differing := capture.differing(self.machine().connection, rules):
            self.log.warning(
                "this node's capture rules differ from the active ones: see `cluster hook capture "
                "list`",
                prefixes=differing,
            )


def _short(text: str) -> str:
    return shorten(text, REPORT_TEXT_BYTES_MAX)


def _texts(texts: Sequence[str]) -> list[str]:
    return [_short(text) for text in texts[:REPORT_TEXTS_MAX]]
