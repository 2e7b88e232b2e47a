"""Tests that a node's reports are logged exactly once, even if the first attempts fail."""

import io
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from cluster.core.members.reachability import HEALTHY_AFTER_S, UNREACHABLE_AFTER_S
from cluster.core.node.local_client import ATTEMPT_TIMEOUT_S, LocalClient
from cluster.core.node.reporting import (
    POLL_INTERVAL_S,
    SNAPSHOT_EVERY_S,
    STOP_TIMEOUT_S,
    NodeReporter,
)
from cluster.core.system.logs import NodeLog
from hooks import capture
from hooks.capture import PrefixRule
from tests.harness.entries import Driver
from tremula.errors import LeaderChanged, NoLeader
from tremula.events.publisher import payload
from tremula.limits.events import REPORT_TEXT_BYTES_MAX, REPORT_TEXTS_MAX

Done = Callable[[object], None]


class Peer:
    """The leader's view of a peer."""

    connected = True
    answers = True


class Core:
    """The parts of the Raft core that reporting uses."""

    def __init__(self) -> None:
        self.leader: str | None = "a"
        self.role = "leader"
        self.ready_to_lead = True
        self.peers = {"b": Peer(), "c": Peer()}

    def progress(self) -> dict[str, Peer]:
        return self.peers

    def is_responsive(self, name: str) -> bool:
        return self.peers[name].answers


class Node:
    """A fake node that applies proposals. Each entry in `answers` handles one proposal instead."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.driver.do("put", "k", b"v")  # an entry of the current version
        self.core = Core()
        self.proposed = 0
        self.answers: list[Callable[[bytes, Done], None]] = []
        self.text = io.StringIO()
        log = NodeLog(self.text, node="a", level="info", format="text", wall_ms=lambda: 0)
        self.reporting = NodeReporter(
            "a", 7, core=self.core, machine=lambda: self.driver.machine,  # type: ignore[arg-type]
            client=LocalClient("a", self.propose, Random(0)), log=log,
        )  # fmt: skip
        self.reporting.release()

    def propose(self, operation: bytes, done: Done) -> None:
        self.proposed += 1
        if self.answers:
            self.answers.pop(0)(operation, done)
        else:
            done(self.driver.entry(operation).results[0])

    def lost(self, operation: bytes, done: Done) -> None:
        """Apply the operation, but report an unknown outcome."""
        self.driver.entry(operation)
        done(LeaderChanged())

    def silent(self, operation: bytes, done: Done) -> None:
        """Apply the operation and never respond."""
        self.driver.entry(operation)

    def without_leader(self, operation: bytes, done: Done) -> None:
        """Fail without applying the operation."""
        done(NoLeader())

    async def run(self, seconds: float, *rules: PrefixRule) -> None:
        with trio.move_on_after(seconds):
            self.reporting.seed_capture(rules)
            await self.reporting.run()

    def reports(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the reports in the log, as (last topic segment, payload)."""
        return [
            (event.topic.rpartition(".")[2], payload(event))
            for event in self.driver.events()
            if event.topic.startswith("hooks.system.")
        ]

    def names(self) -> list[str]:
        return [name for name, _ in self.reports()]


async def test_a_start_is_reported_once(autojump_clock: trio.testing.MockClock) -> None:
    """The report is sent as soon as there is a leader."""
    node = Node()
    node.core.leader = None
    node.reporting.node_started("0.1.0", "00ff")
    await node.run(5.0)
    assert node.proposed == 0
    node.core.leader = "b"
    await node.run(20.0)
    assert node.reports() == [("node_started", {"node": "a", "version": "0.1.0", "uid": "00ff"})]
    assert node.proposed == 1


@pytest.mark.parametrize("attempts", [["lost"], ["silent", "lost"], ["without_leader", "silent"]])
async def test_a_report_whose_outcome_is_unknown_is_repeated(
    autojump_clock: trio.testing.MockClock, attempts: list[str]
) -> None:
    """The retry has the same sequence number, so there is one event, and the order is kept."""
    node = Node()
    node.answers = [getattr(node, name) for name in attempts]
    node.reporting.node_started("0.1.0", "00ff")
    node.reporting.config_reloaded(False, [], ["hooks: no such key"])
    await node.run(3 * ATTEMPT_TIMEOUT_S)
    assert node.names() == ["node_started", "config_reloaded"]
    assert node.proposed == len(attempts) + 2


async def test_an_outsider_reports_nothing(autojump_clock: trio.testing.MockClock) -> None:
    """A node is an outsider before it is added and after it is removed."""
    node = Node()
    node.core.role = "outsider"
    node.reporting.node_started("0.1.0", "00ff")
    await node.run(5.0)
    await node.reporting.node_stopped("asked to stop")
    assert node.proposed == 0


async def test_snapshot_reports_are_rate_limited(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Reports after the first are rate-limited, so that a report cannot trigger the next
    snapshot."""
    node = Node()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.run, 3 * SNAPSHOT_EVERY_S)
        for index in range(100, 105):
            node.reporting.snapshot_created(index, 2, 4096)
            await trio.sleep(POLL_INTERVAL_S * 2)
    assert [details["index"] for _, details in node.reports()] == [100, 104]


async def test_an_installed_snapshot_is_reported(autojump_clock: trio.testing.MockClock) -> None:
    """The report names the node that sent the snapshot."""
    node = Node()
    node.reporting.snapshot_installed(900, 4, 65_536, "b")
    await node.run(1.0)
    expected = {"node": "a", "index": 900, "term": 4, "size_bytes": 65_536, "from": "b"}
    assert node.reports() == [("snapshot_installed", expected)]


async def test_a_stop_is_reported_before_shutdown(autojump_clock: trio.testing.MockClock) -> None:
    """The event is in the log when the call returns."""
    node = Node()
    await node.reporting.node_stopped("asked to stop")
    assert node.reports() == [("node_stopped", {"node": "a", "reason": "asked to stop"})]


async def test_a_stop_reports_pending_counts(autojump_clock: trio.testing.MockClock) -> None:
    """Refusals that wait for the end of their minute still reach the audit log."""
    node = Node()
    for _ in range(2):
        node.reporting.report_refusal("ann", "admin")
        await node.run(2.0)
    assert node.proposed == 1
    await node.reporting.node_stopped("asked to stop")
    assert node.proposed == 3


async def test_a_stop_does_not_wait_for_a_cluster_that_is_gone(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The node waits at most a second, and not at all if there is no leader."""
    node = Node()
    node.answers = [node.without_leader] * 100
    began = trio.current_time()
    await node.reporting.node_stopped("asked to stop")
    assert trio.current_time() - began == pytest.approx(STOP_TIMEOUT_S)
    node.core.leader = None
    await node.reporting.node_stopped("asked to stop")
    assert trio.current_time() - began == pytest.approx(STOP_TIMEOUT_S)


async def test_long_strings_are_truncated(autojump_clock: trio.testing.MockClock) -> None:
    """Parser messages can be long, and an oversized report would be rejected."""
    node = Node()
    node.reporting.config_reloaded(False, ["ü" * 2_000], ["x"] * 1_000)
    await node.run(1.0)
    ((_, details),) = node.reports()
    assert details["changes"][0] == "ü" * ((REPORT_TEXT_BYTES_MAX - 3) // 2) + "..."
    assert len(details["problems"]) == REPORT_TEXTS_MAX


@pytest.mark.parametrize("lost", ["connected", "answers"])
async def test_a_member_that_is_lost_and_back_is_two_events(
    lost: str, autojump_clock: trio.testing.MockClock
) -> None:
    """There is one event per transition, even with retries.

    A hung process keeps its connections, so a peer that does not respond also counts as lost.
    """
    node = Node()
    node.answers = [node.silent]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.run, 40.0)
        await trio.sleep(1.0)
        setattr(node.core.peers["c"], lost, False)
        await trio.sleep(UNREACHABLE_AFTER_S + ATTEMPT_TIMEOUT_S + 10.0)
        setattr(node.core.peers["c"], lost, True)
        await trio.sleep(HEALTHY_AFTER_S + 10.0)
    assert [(details["node"], details["current"]) for _, details in node.reports()] == [
        ("c", "unreachable"),
        ("c", "healthy"),
    ]


async def test_only_a_leader_reports_peer_health(autojump_clock: trio.testing.MockClock) -> None:
    """A partitioned node does not report the rest of the cluster as unreachable."""
    node = Node()
    node.core.ready_to_lead = False
    node.core.peers["c"].connected = False
    await node.run(10 * UNREACHABLE_AFTER_S)
    assert node.reports() == []


async def test_configured_capture_rules_seed_the_cluster(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Rules are seeded once. A node with different rules logs that and changes nothing."""
    node = Node()
    node.answers = [node.without_leader, node.lost]
    await node.run(5.0, PrefixRule("s/", "none"))
    assert capture.listing(node.driver.connection) == [PrefixRule("s/", "none")]
    assert node.text.getvalue() == ""
    proposed = node.proposed
    await node.run(5.0, PrefixRule("s/", "hash"))
    assert capture.listing(node.driver.connection) == [PrefixRule("s/", "none")]
    assert node.proposed == proposed
    assert "capture rules differ" in node.text.getvalue()


async def test_capture_rules_added_by_a_reload_are_seeded(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A node that started without rules seeds those that it receives while running."""
    node = Node()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.reporting.run)
        await trio.sleep(5.0)
        node.reporting.seed_capture([PrefixRule("s/", "none")])
        await trio.sleep(5.0)
        assert capture.listing(node.driver.connection) == [PrefixRule("s/", "none")]
        nursery.cancel_scope.cancel()
