"""Handler scopes: every node, the leader, or nodes with certain labels."""

import pytest
import trio
from trio.testing import MockClock

from hooks.replicated import registrations
from tests.harness.waiting import until
from tests.hooks.fleet import (
    Fleet,
    assert_in_order,
    returns_immediately,
    running_fleet,
    takes_10_ms,
)
from tremula.runtime.api.context import HookContext


def members(fleet: Fleet, handler: str) -> list[str]:
    described = fleet.cluster.describe_group(handler)
    return [each["member"] for each in described.get("members", ())]


@pytest.mark.slow
async def test_every_node_handles_each_event_once(clock: MockClock) -> None:
    """With scope `node`, each node has its own position and catches up after downtime."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms, scope="node")
        _, b, _ = await fleet.start("a", "b", "c")
        for number in range(100):
            fleet.cluster.put(f"k{number % 20}")
        await until(lambda: len(fleet.revisions("h", "b")) == 100)
        await b.stop()
        for number in range(100):
            fleet.cluster.put(f"k{number % 20}")
        await until(lambda: len(fleet.revisions("h", "a")) == 200)
        await trio.sleep(60)
        assert len(fleet.revisions("h", "b")) == 100
        await b.start()
        await until(lambda: len(fleet.ended) == 600)
        await trio.sleep(10)
        for node in ("a", "b", "c"):
            assert sorted(fleet.revisions("h", node)) == fleet.cluster.written
        assert_in_order_per_node(fleet)


def assert_in_order_per_node(fleet: Fleet) -> None:
    assert fleet.overlaps == 0
    for node in fleet.nodes:
        by_key: dict[str | None, list[int]] = {}
        for run in fleet.ended:
            if run.node == node:
                by_key.setdefault(run.key, []).append(run.revision)
        assert all(revisions == sorted(revisions) for revisions in by_key.values())


async def test_a_selector_chooses_the_nodes(clock: MockClock) -> None:
    """Only nodes that match every label join the group, and they share the events."""
    async with running_fleet() as fleet:
        fleet.add_handler(
            "h", returns_immediately, scope="selector", selector={"zone": "x", "disk": "ssd"}
        )
        labels = {
            "a": {"zone": "x", "disk": "ssd", "more": "1"},
            "b": {"zone": "x", "disk": "hdd"},
            "c": {"zone": "x", "disk": "ssd"},
            "d": {},
        }
        await fleet.start(*labels, labels=labels)
        await until(lambda: members(fleet, "h") == ["a/1", "c/1"])
        for number in range(100):
            fleet.cluster.put(f"k{number}")
        await fleet.until_done("h")
        assert sorted(fleet.revisions("h")) == fleet.cluster.written
        assert {run.node for run in fleet.ended} == {"a", "c"}


@pytest.mark.slow
async def test_leader_scope_runs_only_on_the_leader(clock: MockClock) -> None:
    """The handler moves to each new leader with a higher token.

    Nothing runs twice, because the old leader finishes its running attempts.
    """
    async with running_fleet() as fleet:
        fleet.add_handler("h", takes_10_ms, scope="leader")
        await fleet.start("a", "b", "c")
        changes: list[tuple[int, str]] = []

        def is_alone() -> bool:
            return members(fleet, "h") == [f"{fleet.cluster.leader}/1"]

        for leader in ("a", "b", "c", "a"):
            changes.append((fleet.cluster.revision, leader))
            fleet.cluster.set_leader(leader)
            for number in range(50):
                fleet.cluster.put(f"k{number % 5}")
                await trio.sleep(0.01)
            await fleet.until_done("h")
            await until(is_alone)
        assert sorted(run.revision for run in fleet.begun) == fleet.cluster.written
        assert_in_order(fleet, "h")
        for after, leader in changes:
            last = next(run for run in fleet.ended if run.revision == after + 50)
            assert last.node == leader
        tokens = {run.token for run in fleet.ended}
        assert len(tokens) == len(changes), "one partition, a new token with each owner"
        by_time = [run.token for run in fleet.ended]
        assert by_time == sorted(by_time)


async def test_leader_scope_waits_for_a_leader(clock: MockClock) -> None:
    """Without a leader no node joins the group, and no event is lost."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, scope="leader")
        await fleet.start("a", "b")
        fleet.cluster.put("k")
        await trio.sleep(30)
        assert (fleet.begun, members(fleet, "h")) == ([], [])
        fleet.cluster.set_leader("b")
        await fleet.until_done("h")
        assert fleet.revisions("h", "b") == fleet.cluster.written


async def test_partitioned_old_leader_is_evicted_and_fenced(clock: MockClock) -> None:
    """The new leader does not wait for the old leader's session to expire.

    The old leader's progress and effects are rejected by the fencing token.
    """
    async with running_fleet(member_ttl_ms=60_000) as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(1)

        fleet.add_handler("h", slow, scope="leader")
        a, b = await fleet.start("a", "b")
        fleet.cluster.set_leader("a")
        await until(lambda: members(fleet, "h") == ["a/1"])
        event = fleet.cluster.put("k")
        await until(lambda: fleet.running)
        a.port.disconnect()  # it still believes that it leads, and finishes its attempt
        fleet.cluster.set_leader("b")
        began = trio.current_time()
        await until(lambda: members(fleet, "h") == ["b/1"])
        assert trio.current_time() - began < 10, "far sooner than its session would have ended"
        await fleet.until_done("h")
        assert [(run.node, run.revision) for run in fleet.ended] == [("a", event), ("b", event)]
        assert fleet.ended[1].token > fleet.ended[0].token
        assert fleet.overlaps == 0
        warned = b.port.log.messages("warning")
        assert "member evicted from a leader-scoped handler" in warned
        a.port.reconnect()
        await until(lambda: a.service.works[0].metrics.checkpoints_fenced == 1)
        later = fleet.cluster.put("k")
        await fleet.until_done("h")
        assert [(run.node, run.revision) for run in fleet.ended[2:]] == [("b", later)]
        assert fleet.cluster.describe_group("h")["completed"] == 2


@pytest.mark.slow
async def test_deposed_leader_cancels_a_long_attempt(clock: MockClock) -> None:
    """After losing leadership, a node cancels a long attempt following a grace period, before the
    new leader restarts it."""
    async with running_fleet() as fleet:

        async def long(context: HookContext) -> None:
            await trio.sleep(25)

        fleet.add_handler("h", long, scope="leader", timeout="30s")
        a, b = await fleet.start("a", "b")
        fleet.cluster.set_leader("a")
        await until(lambda: members(fleet, "h") == ["a/1"])
        fleet.cluster.put("k")
        await until(lambda: fleet.running)
        fleet.cluster.set_leader("b")
        await fleet.until_done("h")
        assert [run.node for run in fleet.begun] == ["a", "b"]
        assert [run.node for run in fleet.ended] == ["b"]
        assert fleet.begun[1].began - fleet.begun[0].began < 5
        assert fleet.overlaps == 0
        assert a.service.works[0].metrics.cancelled == 1
        warned = b.port.log.messages("warning")
        assert "member evicted from a leader-scoped handler" not in warned, "it left by itself"


async def test_a_leader_that_reloads_keeps_its_handlers(clock: MockClock) -> None:
    """After a reload on the leader, the new service takes over from the old one."""
    async with running_fleet() as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(1)

        fleet.add_handler("h", slow, scope="leader", partitions=4)
        a, _ = await fleet.start("a", "b")
        fleet.cluster.set_leader("a")
        for number in range(20):
            fleet.cluster.put(f"k{number}")
        await until(lambda: len(fleet.ended) == 8)
        await a.reload()
        await fleet.until_done("h")
        assert sorted(run.revision for run in fleet.begun) == fleet.cluster.written
        assert members(fleet, "h") == ["a/2"]


async def test_a_restarted_leader_does_not_wait_for_its_former_self(clock: MockClock) -> None:
    """The membership of the node's previous process does not delay the new process."""
    async with running_fleet(member_ttl_ms=60_000) as fleet:
        fleet.add_handler("h", returns_immediately, scope="leader")
        (a,) = await fleet.start("a")
        fleet.cluster.set_leader("a")
        await until(lambda: members(fleet, "h") == ["a/1"])
        await a.kill()
        await a.start()
        fleet.cluster.put("k")
        began = trio.current_time()
        await fleet.until_done("h")
        assert trio.current_time() - began < 3


@pytest.mark.slow
async def test_disabled_handler_keeps_its_position(clock: MockClock) -> None:
    """A re-enabled handler resumes at its old position, or at the requested one."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("off", returns_immediately, enabled=False, start="latest")
        await fleet.start("a", "b")
        first = fleet.cluster.put("k")
        await fleet.until_done("h")
        fleet.cluster.do("hook.disable", "h", "maintenance")
        await trio.sleep(1)
        second = fleet.cluster.put("k")
        await trio.sleep(10)
        assert fleet.revisions("h") == [first]
        fleet.cluster.do("hook.enable", "h", None)
        await until(lambda: len(fleet.revisions("h")) == 2)
        assert fleet.revisions("h") == [first, second]
        assert fleet.revisions("off") == []
        third = fleet.cluster.put("k")
        fleet.cluster.do("hook.enable", "off", "latest")
        fourth = fleet.cluster.put("k")
        await until(lambda: fleet.revisions("off"))
        await fleet.until_done("h")
        assert fleet.revisions("off") == [fourth]
        assert fleet.revisions("h") == [first, second, third, fourth]


@pytest.mark.slow
async def test_handler_waits_for_its_predecessors(clock: MockClock) -> None:
    """A handler starts after its predecessor has finished the event on any node, with any outcome.

    It does not wait for one that is disabled, missing or filters the event out.
    """
    async with running_fleet() as fleet:

        async def slow(context: HookContext) -> None:
            await trio.sleep(1)
            if context.key == "bad":
                raise ValueError("given up")

        def is_late(handler: str, revision: int) -> bool:
            first = next(r for r in fleet.begun if (r.handler, r.revision) == ("first", revision))
            then = next(r for r in fleet.begun if (r.handler, r.revision) == (handler, revision))
            return then.began >= first.began + 1

        fleet.add_handler(
            "first", slow, scope="leader", max_attempts=1, filter='event.key != "other"'
        )
        fleet.add_handler("then", returns_immediately, after=["first"])
        fleet.add_handler("alone", returns_immediately, after=["nobody"])
        await fleet.start("a", "b", "c")
        fleet.cluster.set_leader("a")
        await until(lambda: members(fleet, "first"))
        await until(lambda: len(members(fleet, "then")) == 3)
        keys = ("good", "bad", "other", *(f"k{number}" for number in range(40)))
        events = {key: fleet.cluster.put(key) for key in keys}
        await until(lambda: len(fleet.revisions("then")) == len(keys))
        for key, revision in events.items():
            if key != "other":
                assert is_late("then", revision), key
        assert fleet.revisions("then")[0] == events["other"]
        assert {run.node for run in fleet.ended if run.handler == "then"} > {"a"}
        assert len(fleet.revisions("alone")) == len(keys)
        fleet.cluster.do("hook.disable", "first", None)
        await trio.sleep(1)
        later = fleet.cluster.put("good")
        await until(lambda: later in fleet.revisions("then"))
        assert later not in [run.revision for run in fleet.begun if run.handler == "first"]


async def test_after_waits_for_a_handler_whose_group_is_created_later(clock: MockClock) -> None:
    """It does not wait for one that will start after the event."""
    async with running_fleet() as fleet:
        elsewhere = {"scope": "selector", "selector": {"zone": "x"}}
        fleet.add_handler("first", returns_immediately, **elsewhere)
        fleet.add_handler("new", returns_immediately, start="latest", **elsewhere)
        fleet.add_handler("then", returns_immediately, after=["first"])
        fleet.add_handler("free", takes_10_ms, after=["new"])
        revision = fleet.cluster.put("k")
        await fleet.start("a")
        await until(lambda: fleet.revisions("free"))
        await fleet.start("b", labels={"b": {"zone": "x"}})
        await until(lambda: fleet.revisions("then") == [revision])
        assert [run.handler for run in fleet.ended] == ["free", "first", "then"]


async def test_dependency_cycle_does_not_deadlock(clock: MockClock) -> None:
    """A cycle of `after` dependencies, which files of different nodes can form, does not
    deadlock."""
    async with running_fleet() as fleet:
        fleet.add_handler("one", returns_immediately, after=["two"])
        fleet.add_handler("two", returns_immediately, after=["one"])
        fleet.add_handler("three", returns_immediately, after=["two"])
        await fleet.start("a")
        fleet.cluster.put("k")
        for handler in ("one", "two", "three"):
            await fleet.until_done(handler)
            assert fleet.revisions(handler) == fleet.cluster.written


async def test_handler_of_a_different_type_than_registered_does_not_run(clock: MockClock) -> None:
    """A node whose handler has a different type reports that locally and to the cluster."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        policy = {**fleet.handlers[0].policy(), "type": "shell", "version": 5}
        fleet.cluster.do("hook.register", "z", [[policy, True, None]])
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        await until(lambda: "differs in type" in str(a.service.lanes[0].delay))
        await trio.sleep(10)
        assert fleet.begun == []
        found = registrations.load(fleet.cluster.connection)["h"]
        assert found.policy["type"] == "shell"
        assert not found.nodes["a"].same
