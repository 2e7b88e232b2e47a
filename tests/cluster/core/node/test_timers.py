"""Tests that the leader proposes time-driven operations only when they are due."""

from collections.abc import Callable
from random import Random

import pytest
import trio
import trio.testing

from cluster.core.machine.operations import pack, unpack
from cluster.core.node.local_client import LocalClient
from cluster.core.node.timers import (
    IDLE_POLL_INTERVAL_S,
    POLL_INTERVAL_MIN_S,
    POLL_INTERVAL_S,
    SLICE,
    LeaderTimers,
)
from tests.harness.entries import Driver, put
from tremula.errors import NotLeader
from tremula.limits.events import MESSAGE_ID_WINDOW_MS
from tremula.values.rejection import Rejection

Done = Callable[[object], None]


class Node:
    """A fake node that applies proposals. It supplies timestamps only while `leads` is set."""

    def __init__(self) -> None:
        self.driver = Driver()
        self.leads = True
        self.proposed: list[tuple[str, list[int]]] = []
        self.answer: Callable[[object], object] = lambda result: result
        self.holds = False
        self.polls = 0
        self.lost: list[list[str]] = []

    def stamps(self) -> tuple[int, int] | None:
        return (self.driver.wall_ms, self.driver.elapsed_ms) if self.leads else None

    def new_offset(self) -> int | None:
        self.polls += 1
        return None

    def submit(self, payload: bytes, done: Done) -> None:
        operation = unpack(payload)
        assert not isinstance(operation, Rejection)
        self.proposed.append((operation[2], operation[3]))
        if not self.holds:
            (result,) = self.driver.entry(payload).results
            done(self.answer(result))

    def timers(self) -> LeaderTimers:
        client = LocalClient("a", self.submit, Random(0))
        return LeaderTimers(lambda: self.driver.machine, self, client, self.lost.append)

    def names(self) -> list[str]:
        return [name for name, _ in self.proposed]

    def count(self, key: str) -> int:
        found = self.driver.connection.execute("SELECT count(*) FROM kv WHERE key = ?", (key,)).get
        assert isinstance(found, int)
        return found


async def run_timers(node: Node, times: int = 1) -> None:
    """Run the leader's timers for the given number of polls."""
    with trio.move_on_after(POLL_INTERVAL_S * (times + 0.5)):
        await node.timers().run()


async def test_nothing_is_proposed_while_nothing_is_due(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Neither an unexpired key nor a key without a TTL causes a proposal."""
    node = Node()
    node.driver.entry(put("forever"), put("later", b"v", 60_000))
    await run_timers(node, 5)
    assert node.proposed == []


async def test_a_key_expires_when_it_is_due(autojump_clock: trio.testing.MockClock) -> None:
    """Expiry follows the cluster's wall clock and is proposed once."""
    node = Node()
    node.driver.entry(put("short", b"v", 500), put("later", b"v", 60_000))
    node.driver.wall_ms += 499
    await run_timers(node)
    assert node.proposed == []
    node.driver.wall_ms += 1
    await run_timers(node, 3)
    assert node.proposed == [("kv.expire", [node.driver.wall_ms, SLICE])]
    assert (node.count("short"), node.count("later")) == (0, 1)


async def test_a_follower_proposes_nothing(autojump_clock: trio.testing.MockClock) -> None:
    """Only the leader's clocks count. A new leader finds what is overdue."""
    node = Node()
    node.driver.entry(put("short", b"v", 500))
    node.driver.wall_ms += 1000
    node.leads = False
    await run_timers(node, 5)
    assert node.proposed == []
    node.leads = True
    await run_timers(node)
    assert node.names() == ["kv.expire"]


async def test_sessions_and_members_expire_on_the_elapsed_clock(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """A jump of the wall clock is no evidence that a client is gone."""
    node = Node()
    node.driver.do("session.open")
    node.driver.do("group.define", "g", "x.>", 1, "latest", 1)
    node.driver.do("group.join", "g", "m", 5_000)
    node.driver.wall_ms += 10 * 24 * 3_600_000
    await run_timers(node, 3)
    assert node.proposed == []
    node.driver.elapsed_ms += 5_000
    await run_timers(node, 2)
    assert node.names() == ["group.expire"]
    node.driver.elapsed_ms += 24 * 3_600_000
    await run_timers(node, 2)
    assert node.names() == ["group.expire", "session.expire"]
    assert node.driver.machine.sessions_count == 0


async def test_an_idle_leader_logs_the_clock_only_while_a_lease_exists(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Otherwise a restart of all nodes would give the lease its whole TTL again."""
    node = Node()
    node.driver.do("put", "k", b"v", None, None, node.driver.do("lease.grant", 200_000))
    for step_ms, entries, keys in (1_999, 0, 1), (1, 1, 1), (198_000, 2, 0), (60_000, 2, 0):
        node.driver.elapsed_ms += step_ms
        await run_timers(node, 2)
        assert (node.names(), node.count("k")) == (["kv.expire_leases"] * entries, keys)


async def test_many_keys_expire_in_consecutive_slices(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Each entry is bounded, and the remainder does not wait for the next poll."""
    node = Node()
    keys = SLICE + 10
    node.driver.entry(*(put(f"key-{number}", b"v", 500) for number in range(keys)))
    node.driver.wall_ms += 1000
    await run_timers(node)
    assert node.names() == ["kv.expire"] * 2
    assert node.count("key-0") == 0


async def test_the_timer_wakes_for_a_known_expiry(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The timer wakes at the known expiry time instead of at the next poll."""
    node = Node()
    node.driver.entry(put("short", b"v", 70))
    began = trio.current_time()
    start_ms = node.driver.wall_ms

    def stamps() -> tuple[int, int]:
        return start_ms + round(1000 * (trio.current_time() - began)), 0

    ended: list[float] = []

    def submit(payload: bytes, done: Done) -> None:
        ended.append(trio.current_time() - began)
        node.driver.wall_ms = stamps()[0]
        done(node.driver.entry(payload).results[0])

    node.stamps, node.submit = stamps, submit  # type: ignore[method-assign]
    with trio.move_on_after(1):
        await node.timers().run()
    assert len(ended) == 1
    assert 0.07 <= ended[0] < 0.07 + POLL_INTERVAL_MIN_S
    assert node.count("short") == 0


async def test_one_proposal_at_a_time(autojump_clock: trio.testing.MockClock) -> None:
    """Polling pauses until the result arrives, because it could only repeat the proposal."""
    node = Node()
    node.holds = True
    node.driver.entry(put("short", b"v", 500))
    node.driver.wall_ms += 1000
    await run_timers(node, 10)
    assert len(node.proposed) == 1


async def test_a_cluster_error_is_retried(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The next poll retries. A rejection of the node's own proposal is a bug."""
    node = Node()
    node.answer = lambda result: NotLeader(None)
    node.driver.entry(put("one", b"v", 500), put("two", b"v", 2000))
    node.driver.wall_ms += 1000
    await run_timers(node, 2)
    node.driver.wall_ms += 1000
    await run_timers(node, 2)
    assert node.names() == ["kv.expire"] * 2
    node.driver.entry(put("three", b"v", 1))
    node.driver.wall_ms += 1
    node.answer = lambda result: Rejection("malformed", "")
    with pytest.raises(AssertionError, match=r"kv\.expire was refused"):
        await run_timers(node)


async def test_a_delayed_event_is_published_by_the_wall_clock(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The event is published once, when it is due and not before."""
    node = Node()
    node.driver.do("publish_later", "t", None, b"", None, None, None, 500)
    node.driver.elapsed_ms += 10_000
    node.driver.wall_ms += 499
    await run_timers(node)
    assert node.proposed == []
    node.driver.wall_ms += 1
    await run_timers(node, 3)
    assert node.proposed == [("delayed.publish", [node.driver.wall_ms, SLICE])]
    assert node.driver.machine.revision == 1


async def test_message_ids_expire_on_the_elapsed_clock(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Message ids are purged once none of those stored with them can still be in its window."""
    node = Node()
    node.driver.do("publish", "t", None, b"", None, None, {"message_id": "m"})
    node.driver.wall_ms += 10**9
    node.driver.elapsed_ms += MESSAGE_ID_WINDOW_MS
    await run_timers(node)
    assert node.proposed == []
    node.driver.elapsed_ms += MESSAGE_ID_WINDOW_MS
    await run_timers(node, 3)
    assert node.names() == ["message.forget"]
    assert node.driver.rows()["message_ids"] == []


async def test_retention_keeps_up(autojump_clock: trio.testing.MockClock) -> None:
    """A trim is proposed only when events are due, and not again afterwards."""
    node = Node()
    for _ in range(3):
        node.driver.entry(*(pack(0, 0, "publish", ["t", None, b""]) for _ in range(2)))
    await run_timers(node, 3)
    assert node.proposed == []
    node.driver.do("retention.set", "t", 1_000, None, None)
    await run_timers(node)
    assert node.proposed == []
    node.driver.wall_ms += 1_000
    await run_timers(node, 5)
    assert node.names() == ["retention.trim"]
    assert [event.topic for event in node.driver.events()] == []


async def test_a_replay_continues_until_it_is_done(autojump_clock: trio.testing.MockClock) -> None:
    """A replay advances in steps, at its rate as measured by the elapsed clock."""
    node = Node()
    node.driver.do("group.define", "g", ">", 1, "earliest", 1)
    for _ in range(3):
        node.driver.do("publish", "t", None, b"")
    node.driver.do("replay.start", "g", 1, None, {"rate_per_s": 2})
    await run_timers(node, 3)
    assert node.names() == ["replay.step"]
    node.driver.elapsed_ms += 60_000
    await run_timers(node, 3)
    assert node.names() == ["replay.step"] * 2
    assert [event.data[1] for event in node.driver.events(4)] == [1, 2, 3]


async def test_a_group_that_loses_events_to_the_cap_is_reported_once(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The loss is reported once, not for every slice."""
    node = Node()
    policy = {"name": "h", "pattern": "t", "version": 1, "partitions": 1, "scope": "cluster"}
    node.driver.do("hook.register", "n1", [[{**policy, "type": "shell"}, False, None]])  # disabled
    node.driver.do("group.define", "hook.h", "t", 1, "earliest", 1)
    for _ in range(20):
        node.driver.do("publish", "t", None, b"x")
    node.driver.do("retention.cap", 5, None)
    await run_timers(node, 3)
    assert node.lost == [["hook.h"]]
    assert "retention.trim" in node.names()


@pytest.mark.parametrize(("leads", "polls_max"), [(True, 10 / IDLE_POLL_INTERVAL_S), (False, 1)])
async def test_an_idle_node_rarely_polls(
    autojump_clock: trio.testing.MockClock, leads: bool, polls_max: float
) -> None:
    """A leader polls slowly while nothing is applied, and a follower not at all."""
    node = Node()
    node.leads = leads
    node.driver.entry(put("later", b"v", 60_000))
    timers = node.timers()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        for _ in range(100):
            await trio.sleep(0.1)
            if not leads:
                timers.applied()
        nursery.cancel_scope.cancel()
    assert 1 <= node.polls <= polls_max


@pytest.mark.parametrize("led", [True, False])
async def test_an_applied_entry_ends_an_idle_pause(
    autojump_clock: trio.testing.MockClock, led: bool
) -> None:
    """It may have set a timer, or be the first entry of this node's term."""
    node = Node()
    node.leads = led
    timers = node.timers()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(timers.run)
        await trio.sleep(2 * POLL_INTERVAL_S)
        node.driver.entry(put("short", b"v", 1))
        node.driver.wall_ms += 1
        node.leads = True
        timers.applied()
        await trio.sleep(2 * POLL_INTERVAL_MIN_S)
        assert node.names() == ["kv.expire"]
        nursery.cancel_scope.cancel()
