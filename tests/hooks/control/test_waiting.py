"""Waiting for a handler to finish an event, on a fake cluster."""

from collections.abc import Sequence
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.control import group_state, waiting
from hooks.control.waiters import Waiters
from tests.hooks.fleet import Fleet, Node, returns_immediately, running_fleet, takes_10_ms
from tremula.events.addressing import REPLAYED
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.values.rejection import Rejection


async def fails(context: HookContext) -> None:
    """Fail on every event."""
    raise ValueError("no such thing")


async def wait_for_handler(
    fleet: Fleet, node: Node, name: str, revision: int, timeout_ms: int = 10_000
) -> dict[str, Any] | Rejection:
    """Wait on `node` for the handler to finish the event, and return the response."""

    async def published(topic: str, first: int) -> Sequence[Event]:
        return [
            event for event in fleet.cluster.read(first, 1_000, 1 << 20) if event.topic == topic
        ]

    waiters = Waiters(node.port)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(waiters.run)
        response = await waiting.wait(node.service, waiters, name, revision, timeout_ms, published)
        nursery.cancel_scope.cancel()
    return response


@pytest.mark.parametrize(
    ("keys", "end"),
    [
        ({}, "done"),
        ({"max_attempts": 1}, "dead_letter"),
        ({"max_attempts": 1, "on_failure": "skip"}, "skipped"),
        ({"filter": 'event.key == "other"'}, "no_match"),
        ({"pattern": "orders.*"}, "no_match"),
    ],
)
async def test_wait_returns_the_handlers_outcome(
    keys: dict[str, Any], end: str, clock: MockClock
) -> None:
    """Every node reports the same outcome, both while the handler runs and afterwards."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", fails if "max_attempts" in keys else takes_10_ms, **keys)
        a, b = await fleet.start("a", "b")
        await trio.sleep(2)
        outcomes: list[Any] = []

        async def wait(node: Node, revision: int) -> None:
            outcomes.append(await wait_for_handler(fleet, node, "h", revision))

        async with trio.open_nursery() as nursery:
            revision = fleet.cluster.put("k")
            nursery.start_soon(wait, a, revision)
            nursery.start_soon(wait, b, revision)
        await wait(a, revision)
        assert [response["state"] for response in outcomes] == [end] * 3
        if end != "done":
            assert all(response["because"] for response in outcomes)


async def test_wait_reports_only_what_its_node_has_applied(clock: MockClock) -> None:
    """A disconnected node reports `pending`, and reports `done` once it has caught up."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        a, b = await fleet.start("a", "b")
        await trio.sleep(2)
        b.port.disconnect()
        revision = fleet.cluster.put("k")
        pending = await wait_for_handler(fleet, b, "h", revision, 500)
        assert isinstance(pending, dict)
        assert pending["state"] == "pending"
        done = await wait_for_handler(fleet, a, "h", revision, 60_000)
        assert isinstance(done, dict)
        assert done["state"] == "done"
        b.port.reconnect()
        caught_up = await wait_for_handler(fleet, b, "h", revision)
        assert isinstance(caught_up, dict)
        assert caught_up["state"] == "done"


async def test_wait_for_a_disabled_handler_stays_pending(clock: MockClock) -> None:
    """A wait for a disabled handler is pending, with that reason, as it may be enabled later."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        await trio.sleep(1)
        fleet.cluster.do("hook.disable", "h", None)
        await trio.sleep(1)
        revision = fleet.cluster.put("k")
        pending = await wait_for_handler(fleet, a, "h", revision, 500)
        assert isinstance(pending, dict)
        assert (pending["state"], pending["because"]) == ("pending", "the handler is disabled")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_for_handler, fleet, a, "h", revision)
            await trio.sleep(0.1)
            fleet.cluster.do("hook.enable", "h", None)
        assert fleet.revisions("h") == [revision]


async def test_wait_for_a_node_scoped_handler_includes_every_node(clock: MockClock) -> None:
    """A handler with scope `node` is done only when it is done on all of its nodes."""
    release = trio.Event()

    async def waits(context: HookContext) -> None:
        if fleet.begun[-1].node == "b":
            await release.wait()

    async with running_fleet() as fleet:
        fleet.add_handler("h", waits, scope="node", timeout="30s")
        a, _ = await fleet.start("a", "b")
        await trio.sleep(2)
        revision = fleet.cluster.put("k")
        pending = await wait_for_handler(fleet, a, "h", revision, 1_000)
        assert isinstance(pending, dict)
        assert pending["state"] == "pending"
        release.set()
        done = await wait_for_handler(fleet, a, "h", revision)
        assert isinstance(done, dict)
        assert done["state"] == "done"


async def test_wait_for_a_replay_is_done_only_for_its_recipients(clock: MockClock) -> None:
    """A replay event is `done` for the target handler and for handlers of replay events, and
    `no_match` for the others."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("other", returns_immediately)
        fleet.add_handler("watcher", returns_immediately, pattern="hooks.group.>")
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        await fleet.until_done("h")
        replay = fleet.cluster.do("replay.start", "hook.h", 1, 1)
        fleet.cluster.do("replay.step", replay, 10)
        replay_revision = fleet.cluster.revision
        outcomes = {}
        for name in ("h", "watcher", "other"):
            response = await wait_for_handler(fleet, a, name, replay_revision)
            assert isinstance(response, dict), response
            outcomes[name] = response["state"]
        assert outcomes == {"h": "done", "watcher": "done", "other": "no_match"}


@pytest.mark.parametrize(
    ("on_failure", "end"), [("dead_letter", "dead_letter"), ("skip", "skipped")]
)
async def test_wait_for_a_replay_includes_every_affected_group(
    on_failure: str, end: str, clock: MockClock
) -> None:
    """A wait covers both the group that gets the original again and another node's group whose
    pattern matches the replay event."""
    release = trio.Event()

    async def fails_on_replay_event(context: HookContext) -> None:
        if context.topic == REPLAYED:
            await release.wait()
            raise ValueError("no such thing")

    async with running_fleet() as fleet:
        fleet.add_handler(
            "h", fails_on_replay_event, scope="node", pattern="hooks.>", max_attempts=1,
            on_failure=on_failure, timeout="30s",
        )  # fmt: skip
        a, _ = await fleet.start("a", "b")
        await trio.sleep(2)
        first = fleet.cluster.put("k")
        await trio.sleep(2)
        replay = fleet.cluster.do("replay.start", "hook.h@a", first, first)
        fleet.cluster.do("replay.step", replay, 10)
        replay_revision = fleet.cluster.revision
        await trio.sleep(2)
        pending = await wait_for_handler(fleet, a, "h", replay_revision, 500)
        assert isinstance(pending, dict)
        assert pending["state"] == "pending"
        release.set()
        ended = await wait_for_handler(fleet, a, "h", replay_revision)
        assert isinstance(ended, dict)
        assert ended["state"] == end


async def test_waiters_are_not_woken_by_unrelated_events(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Entries about other events cause no work per waiter, and every waiter finishes in the end."""
    checks: list[str] = []
    release = trio.Event()

    def places(service: Any, handler: Any, *more: Any) -> Any:
        checks.append(handler.name)
        return group_state.group_states(service, handler, *more)

    async def waits(context: HookContext) -> None:
        await release.wait()

    monkeypatch.setattr(waiting, "group_states", places)
    async with running_fleet() as fleet:
        fleet.add_handler("h", waits, timeout="30s")
        (a,) = await fleet.start("a")
        await trio.sleep(2)
        waiters = Waiters(a.port)
        fleet.nursery.start_soon(waiters.run)
        outcomes: list[Any] = []

        async def wait(revision: int) -> None:
            outcomes.append(
                await waiting.wait(a.service, waiters, "h", revision, 10_000, no_events)
            )

        async with trio.open_nursery() as nursery:
            for revision in [fleet.cluster.put(f"k{number}") for number in range(50)]:
                nursery.start_soon(wait, revision)
            await trio.sleep(0.1)
            before = len(checks)
            for _ in range(50):
                fleet.cluster.put("other")
                await trio.sleep(0.01)
            assert len(checks) == before
            release.set()
        assert [response["state"] for response in outcomes] == ["done"] * 50


async def no_events(topic: str, first: int) -> Sequence[Event]:
    """Return no events for any topic."""
    return []


async def test_invalid_waits_are_rejected(clock: MockClock) -> None:
    """A wait is rejected for an unknown handler, a trimmed event or an invalid revision."""
    async with running_fleet() as fleet:
        fleet.add_handler("audit", returns_immediately)
        (a,) = await fleet.start("a")
        for _ in range(3):
            fleet.cluster.put("k")
        await fleet.until_done("audit")
        fleet.cluster.trim(2)
        unknown = await wait_for_handler(fleet, a, "adit", 3)
        trimmed = await wait_for_handler(fleet, a, "audit", 1)
        invalid = await wait_for_handler(fleet, a, "audit", 0)
        assert isinstance(unknown, Rejection)
        assert isinstance(trimmed, Rejection)
        assert isinstance(invalid, Rejection)
        assert [unknown.code, trimmed.code, invalid.code] == [
            "unknown_handler", "unknown_event", "malformed",
        ]  # fmt: skip
        assert 'did you mean "audit"' in unknown.detail
