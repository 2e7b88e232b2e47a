"""Every handler type handles every event type on three real nodes, both without faults and when the
leader dies between applying events and delivering them."""

from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from hooks.control.stage import Row, merge
from tests.harness.processes import NAMES
from tests.harness.waiting import until
from tests.system_events.all_events import EventScenario, reload, settings
from tests.system_events.ordering import in_order
from tremula.client import TrioClient
from tremula.errors import Rejected
from tremula.events.catalogue import CATALOGUE
from tremula.events.topics import OUTPUT_TOPIC

BY_WILDCARD = {*CATALOGUE} - {OUTPUT_TOPIC}

WRITERS = ("python", "command")  # the handlers that record their events
LEADING = ("python-leading", "command-leading")
FILES = ("hosts", "members")
HOLD_MS = 600_000  # longer than any test, so only a new policy ends the hold


@pytest.mark.slow
@pytest.mark.costly
async def test_every_handler_type_handles_every_event_type(tmp_path: Path) -> None:
    """Functions, commands and files get each event with its type, in order per key.

    The test fails if the scenario omits a type in the catalogue.
    """
    async with EventScenario.start(tmp_path) as scenario:
        handlers = (*WRITERS, *FILES)
        before = await all_done(scenario, handlers)
        leader = await scenario.cause_all_events()
        assert types(scenario, scenario.events) == BY_WILDCARD
        await all_recorded(scenario, WRITERS)
        await scenario.until_files_contain("hosts", "kept")
        await scenario.until_handled(handlers, scenario.events.keys() - before)
        for handler in FILES:
            done = await scenario.attempts(handler, leader)
            assert {*done} >= {*scenario.events}, handler
            assert in_order(done, dict.fromkeys(done, handler)), handler


@pytest.mark.slow
@pytest.mark.costly
async def test_events_held_by_a_killed_leader_are_handled(tmp_path: Path) -> None:
    """Events of every type are applied but held when the leader dies.

    The other nodes take over its in-flight events, and it handles its node-scoped events after a
    restart.
    """
    async with EventScenario.start(tmp_path, hold_ms=0) as scenario:
        handlers = (*WRITERS, *LEADING, *FILES)
        before = await all_done(scenario, handlers)
        await under_policy(scenario, 2, HOLD_MS)
        began = scenario.newest  # earlier, one node may have handled an event that another held
        leader = await scenario.cause_all_events()
        others = [name for name in NAMES if name != leader]
        held = await held_by(scenario, leader, handlers, began)
        check_held(scenario, held)

        await scenario.cluster.kill(leader)
        await scenario.cluster.leader(other_than=leader)
        await under_policy(scenario, 3, 0)
        await scenario.until("hooks.system.health_changed", lambda f: f["node"] == leader)
        await all_recorded(scenario, (*WRITERS, *LEADING))
        for handler in (*WRITERS, *LEADING):
            by = {
                record.node
                for record in scenario.records(handler)
                if record.revision in held[handler]
            }
            assert by <= {*others}, handler
        await scenario.until_files_contain("hosts", "kept", others)

        await scenario.cluster.start(leader)
        await scenario.until_files_contain("hosts", "kept")
        await scenario.read()
        await scenario.until_handled(handlers, scenario.events.keys() - before)
        await all_recorded(scenario, (*WRITERS, *LEADING))
        for name in NAMES:
            done = await scenario.attempts("hosts", name)
            assert {*done} >= held["hosts"], name
            assert in_order(done, dict.fromkeys(done, "hosts")), name


async def all_done(scenario: EventScenario, handlers: Iterable[str]) -> set[int]:
    """Wait until the handlers have completed all events, before retention can remove them."""
    handlers = tuple(handlers)
    await scenario.read()
    done = {*scenario.events}
    await scenario.until_handled(handlers, done)
    await scenario.until_no_lag(handlers)
    return done


async def under_policy(scenario: EventScenario, version: int, hold_ms: int) -> None:
    """Give every handler a new policy on every node. A stopped node gets it at its next start."""
    after = scenario.newest
    for name in NAMES:
        node = scenario.cluster.nodes[name]
        node.settings = settings(scenario.cluster.folder, name, version, hold_ms)
        if node.running:
            reload(node)
            await scenario.until_reloaded(node, after)


def check_held(scenario: EventScenario, held: Mapping[str, set[int]]) -> None:
    """Check that the leader holds unhandled events of every type for each handler type.

    For handlers with shared partitions, it must hold at least some.
    """
    for handler in (*LEADING, "hosts"):
        assert types(scenario, held[handler]) == BY_WILDCARD, handler
    for handler in (*WRITERS, "members"):
        assert held[handler], handler
    for handler in (*WRITERS, *LEADING):
        assert not held[handler] & {record.revision for record in scenario.records(handler)}, (
            handler
        )
    assert not any(scenario.file_contains("hosts", name, "kept") for name in NAMES)


async def held_by(
    scenario: EventScenario, leader: str, handlers: Iterable[str], began: int
) -> dict[str, set[int]]:
    """Return, per handler, the events after `began` that the leader holds and has not started."""
    held: dict[str, set[int]] = {handler: set() for handler in handlers}
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(scenario.cluster.client(name)) for name in NAMES]

        async def look(revision: int) -> None:
            for row in await explained(clients, revision):
                is_here = row["owner"] is not None and row["owner"] == row["node"] == leader
                if is_here and row["stage"] in ("held", "queued") and not row["attempts"]:
                    held[row["handler"]].add(revision)

        async def newest() -> bool:
            await scenario.read()
            await look(max(scenario.events))
            return bool(held["members"])

        for revision in sorted(revision for revision in scenario.events if revision > began):
            await look(revision)
        await until(newest, "the newest event is debounced: the others are coalesced")
    return held


async def explained(clients: Iterable[TrioClient], revision: int) -> list[Row]:
    """Merge all nodes' explanations of an event. Return nothing if retention has removed it."""
    try:
        responses = [(await client.hooks.explain(revision))["handlers"] for client in clients]
    except Rejected as refusal:
        if refusal.code != "unknown_event":
            raise
        return []
    return merge(responses)


async def all_recorded(scenario: EventScenario, handlers: Iterable[str]) -> None:
    """Wait until the handlers have recorded every event, and check the types and the order per
    key."""
    for handler in handlers:

        async def ask(handler: str = handler) -> bool:
            return {record.revision for record in scenario.records(handler)} >= {*scenario.events}

        await until(ask, f"{handler} has had every event")
        records = [
            record for record in scenario.records(handler) if record.revision <= scenario.newest
        ]
        recorded = {record.revision: (record.topic, record.triggered) for record in records}
        assert recorded == scenario.expected(), handler
        assert in_order([record.revision for record in records], scenario.keys()), handler


def types(scenario: EventScenario, revisions: Iterable[int]) -> set[str]:
    return {scenario.events[revision].topic for revision in revisions}
