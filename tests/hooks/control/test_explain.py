"""Tests for each stage that `cluster hook explain` reports, on a fake cluster."""

from collections.abc import Sequence
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.control import explain as explanations
from hooks.control.stage import merge
from hooks.execution.service import HookService
from tests.harness.waiting import until
from tests.hooks.fleet import Fleet, Node, returns_immediately, running_fleet
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.values.rejection import Rejection


async def never(context: HookContext) -> None:
    """Block forever."""
    await trio.sleep_forever()


async def fails(context: HookContext) -> None:
    """Fail on every event."""
    raise ValueError("no such thing")


async def explain_on(
    fleet: Fleet, service: HookService, what: dict[str, Any]
) -> dict[str, Any] | Rejection:
    """Return one node's explanation."""

    async def published(topic: str, revision: int) -> Sequence[Event]:
        found = fleet.cluster.read(revision, 1_000, 1 << 20)
        return [event for event in found if event.topic == topic]

    return await explanations.explain(service, what, published)


async def explained(fleet: Fleet, node: Node, **what: Any) -> dict[str, dict[str, Any]]:
    """Return the rows of one node's explanation, by handler."""
    response = await explain_on(fleet, node.service, what)
    assert isinstance(response, dict), response
    return {row["handler"]: row for row in response["handlers"]}


async def settle(fleet: Fleet, name: str = "h") -> None:
    """Wait until the handler's partitions have owners."""
    await until(
        lambda: any(
            partition["owner"]
            for partition in fleet.cluster.describe_group(name).get("partitions", ())
        )
    )
    await trio.sleep(1)


async def test_a_mismatch_names_the_false_clause(clock: MockClock) -> None:
    """Each row names the pattern or filter clause that did not match, or gives the outcome."""
    async with running_fleet() as fleet:
        condition = 'event.key.startsWith("a/") && data.value_size_bytes > 3'
        fleet.add_handler("picky", returns_immediately, filter=condition)
        fleet.add_handler(
            "broken", fails, filter='json.size > 3 && event.key == "a/1"', max_attempts=1
        )
        fleet.add_handler("other", returns_immediately, pattern="orders.>")
        fleet.add_handler("all", returns_immediately)
        (a,) = await fleet.start("a")
        await settle(fleet, "all")
        revision = fleet.cluster.put("a/1", b"v")
        await fleet.until_done("all")
        await fleet.until_done("broken")
        rows = await explained(fleet, a, revision=revision)
        assert {name: row["stage"] for name, row in rows.items()} == {
            "all": "done", "broken": "dead_letter", "other": "no_match", "picky": "no_match",
        }  # fmt: skip
        assert rows["other"]["because"] == (
            'the topic hooks.kv.write_committed does not match "orders.>"'
        )
        results = [result for _, result in rows["picky"]["clauses"]]
        assert results == [True, False]
        assert "value_size_bytes > 3" in rows["picky"]["because"]
        assert rows["broken"]["decision"] == "error"
        assert [attempt["outcome"] for attempt in rows["all"]["attempts"]] == ["done"]


async def test_an_unpublished_topic_is_reported(clock: MockClock) -> None:
    """`publish_topics` is reported as its own reason, and does not filter triggered events."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        await settle(fleet)
        fleet.cluster.do("hook.settings", {"publish_topics": ["hooks.cluster.*"]})
        revision = fleet.cluster.put("k")
        row = (await explained(fleet, a, revision=revision))["h"]
        assert (row["stage"], row["decision"]) == ("no_match", "not_published")
        assert "hooks.cluster.*" in row["because"]
        triggered, _ = fleet.cluster.do("hook.trigger", "hooks.kv.write_committed", "k", b"{}")
        await until(lambda: triggered in fleet.revisions("h"))
        assert (await explained(fleet, a, revision=triggered))["h"]["decision"] == "match"


async def test_an_event_in_flight_has_a_stage_and_an_attempt(clock: MockClock) -> None:
    """An event is running, queued behind its key, or retrying, and finally a dead letter."""
    async with running_fleet(backoff_first_ms=1_000, backoff_ms_max=1_000) as fleet:
        fleet.add_handler("stuck", never, timeout="30s")
        fleet.add_handler("h", fails, max_attempts=2)
        (a,) = await fleet.start("a")
        await settle(fleet)
        first, second = fleet.cluster.put("k"), fleet.cluster.put("k")
        await until(lambda: len(fleet.begun) == 2)
        await trio.sleep(0.05)
        rows = await explained(fleet, a, revision=first)
        assert (rows["stuck"]["stage"], rows["stuck"]["attempt"]) == ("running", 1)
        assert (rows["h"]["stage"], rows["h"]["attempt"]) == ("retrying", 2)
        assert 0 < rows["h"]["due_in_ms"] <= 1_000
        assert rows["h"]["attempts"][0]["error"].startswith("ValueError: no such")
        rows = await explained(fleet, a, revision=second)
        assert rows["stuck"]["stage"] == "queued"
        assert f"event {first}" in rows["stuck"]["because"]
        await fleet.until_done("h")
        row = (await explained(fleet, a, revision=first))["h"]
        assert row["stage"] == "dead_letter"
        assert row["because"].startswith("gave up after 2 attempts: ValueError: no such thing")
        for node in (a, *await fleet.start("b")):  # b made no attempt but knows the count
            assert (await explained(fleet, node, revision=first))["h"]["attempt"] == 2


async def test_a_skipped_event_is_not_reported_as_done(clock: MockClock) -> None:
    """The state has no record of the skip, but the published failure event does."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", fails, max_attempts=1, on_failure="skip")
        (a,) = await fleet.start("a")
        await settle(fleet)
        revision = fleet.cluster.put("k")
        await fleet.until_done("h")
        row = (await explained(fleet, a, revision=revision))["h"]
        assert row["stage"] == "skipped"
        assert "gave up after 1 attempt: ValueError" in row["because"]


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"debounce": "5s"}, "debounce:"),
        ({"throttle": "5s"}, "throttle:"),
        ({"rate": "1/h"}, "rate is used up"),
        ({"rate_per_key": "1/h"}, "rate_per_key"),
        ({"batch_max": 10, "batch_wait": "5s"}, "batch"),
        ({"breaker_failures": 1, "max_attempts": 1}, "breaker"),
        ({"concurrency": 1, "partitions": 1}, "concurrency"),
        ({"after": ["stuck"]}, 'handler "stuck" is not done'),
    ],
)
async def test_a_held_event_has_a_reason(
    keys: dict[str, Any], reason: str, clock: MockClock
) -> None:
    """The reason names the setting that holds the event back."""
    async with running_fleet() as fleet:
        fleet.add_handler("stuck", never, timeout="30s", pattern="hooks.kv.*", concurrency=64)
        body = (
            never
            if "concurrency" in keys
            else fails
            if "breaker_failures" in keys
            else returns_immediately
        )
        fleet.add_handler("h", body, timeout="30s", **keys)
        (a,) = await fleet.start("a")
        await settle(fleet)
        first = fleet.cluster.put("k")
        await trio.sleep(0.05)
        revision = fleet.cluster.put("other" if "concurrency" in keys else "k")
        if "batch_max" in keys or "after" in keys:
            revision = first  # the second event is queued behind it
        await trio.sleep(0.05)
        row = (await explained(fleet, a, revision=revision))["h"]
        assert row["stage"] == "held", row
        assert reason in row["because"]


async def test_every_node_names_a_pause(clock: MockClock) -> None:
    """The event's owner knows its breaker, and the other node has its report."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", fails, breaker_failures=1, breaker_open="1m")
        nodes = await fleet.start("a", "b")
        await settle(fleet)
        revision = fleet.cluster.put("k")
        await trio.sleep(10)
        for node in nodes:
            because = (await explained(fleet, node, revision=revision))["h"]["because"]
            assert "too many attempts in a row failed" in because
            assert "the pause ends in" in because


async def test_only_the_partition_owner_knows_the_stage(clock: MockClock) -> None:
    """Merging prefers the owner's row. The other node reports `elsewhere`."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", never, timeout="30s")
        a, b = await fleet.start("a", "b")
        await settle(fleet)
        await until(lambda: fleet.cluster.describe_group("h").get("members", [1])[1:])
        await trio.sleep(2)
        revision = fleet.cluster.put("k")
        await trio.sleep(0.5)
        responses = [await explained(fleet, node, revision=revision) for node in (a, b)]
        stages = sorted(response["h"]["stage"] for response in responses)
        assert stages == ["elsewhere", "running"]
        (best,) = merge([list(response.values()) for response in responses])
        assert (best["stage"], best["node"]) == ("running", best["owner"])
        assert merge([list(response.values()) for response in reversed(responses)]) == [best]


async def test_a_node_reports_attempts_only_for_its_own_group(clock: MockClock) -> None:
    """With scope `node`, each node makes one attempt, which appears once in the merged result."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, scope="node")
        a, b = await fleet.start("a", "b")
        await trio.sleep(2)
        revision = fleet.cluster.put("k")
        await trio.sleep(2)
        responses = [
            await explain_on(fleet, node.service, {"revision": revision}) for node in (a, b)
        ]
        rows = merge([response["handlers"] for response in responses if isinstance(response, dict)])
        assert [(row["group"], [each["node"] for each in row["attempts"]]) for row in rows] == [
            ("hook.h@a", ["a"]),
            ("hook.h@b", ["b"]),
        ]


async def test_a_handler_that_may_not_run_says_why(clock: MockClock) -> None:
    """A disabled or removed handler is reported as such. Once enabled, it handles the event."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        (a,) = await fleet.start("a")
        await settle(fleet)
        fleet.cluster.do("hook.disable", "h", "it is broken")
        await trio.sleep(1)
        revision = fleet.cluster.put("k")
        await trio.sleep(1)
        row = (await explained(fleet, a, revision=revision))["h"]
        assert (row["stage"], row["because"]) == ("disabled", "it is broken")
        fleet.cluster.do("hook.enable", "h", None)
        await fleet.until_done("h")
        assert (await explained(fleet, a, revision=revision))["h"]["stage"] == "done"
        await a.stop()
        fleet.cluster.do("hook.register", "a", [])
        later = fleet.cluster.put("k")
        assert (await explained(fleet, a, revision=later))["h"]["stage"] == "removed"


async def test_an_event_from_before_the_handler_is_not_reported_as_done(
    clock: MockClock,
) -> None:
    """A handler that starts at "latest" never received the event."""
    async with running_fleet() as fleet:
        fleet.cluster.emits_registrations = True
        fleet.add_handler("h", returns_immediately, start="latest")
        before = fleet.cluster.put("k")
        (a,) = await fleet.start("a")
        await settle(fleet)
        row = (await explained(fleet, a, revision=before))["h"]
        assert row["stage"] == "before_start"


async def replay_first_event(fleet: Fleet) -> int:
    """Replay handler h's first event, and return the revision of the replay event."""
    fleet.cluster.put("k")
    await fleet.until_done("h")
    replay = fleet.cluster.do("replay.start", "hook.h", 1, 1)
    fleet.cluster.do("replay.step", replay, 10)
    return fleet.cluster.revision


@pytest.mark.slow
async def test_a_replay_targets_only_one_group(clock: MockClock) -> None:
    """The target handler gets the original event. The others see an ordinary replay event."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("other", returns_immediately)
        fleet.add_handler("watcher", returns_immediately, pattern="hooks.group.>")
        (a,) = await fleet.start("a")
        await settle(fleet)
        replay_revision = await replay_first_event(fleet)
        await fleet.until_done("h")
        rows = await explained(fleet, a, revision=replay_revision)
        assert (rows["h"]["stage"], rows["watcher"]["stage"]) == ("done", "done")
        assert (rows["other"]["stage"], rows["other"]["because"]) == (
            "no_match", 'the topic hooks.group.event_replayed does not match "hooks.kv.*"',
        )  # fmt: skip


async def test_a_replay_is_explained_per_group(
    clock: MockClock,
) -> None:
    """With scope `node`, the target group gets the original and the others match the replay
    event."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, scope="node")
        fleet.add_handler("every", returns_immediately, scope="node", pattern=">")
        a, b = await fleet.start("a", "b")
        await trio.sleep(2)
        fleet.cluster.put("k")
        await trio.sleep(2)
        replay_revisions = {}
        for name in ("h", "every"):
            replay = fleet.cluster.do("replay.start", f"hook.{name}@b", 1, 1)
            fleet.cluster.do("replay.step", replay, 10)
            replay_revisions[name] = fleet.cluster.revision
        await trio.sleep(2)
        groups = {}
        for name, replay_revision in replay_revisions.items():
            responses = [
                await explain_on(fleet, node.service, {"revision": replay_revision})
                for node in (a, b)
            ]
            rows = merge(
                [response["handlers"] for response in responses if isinstance(response, dict)]
            )
            groups[name] = [
                (row["group"], row["stage"], [each["node"] for each in row["attempts"]])
                for row in rows
                if row["handler"] == name
            ]
        assert groups == {
            "h": [("hook.h@b", "done", ["b"])],
            "every": [("hook.every@a", "done", ["a"]), ("hook.every@b", "done", ["b"])],
        }


async def test_a_replay_of_a_trimmed_event_still_reaches_other_handlers(
    clock: MockClock,
) -> None:
    """The target handler gets nothing, and the explanation says why."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately)
        fleet.add_handler("watcher", returns_immediately, pattern="hooks.group.>")
        (a,) = await fleet.start("a")
        await settle(fleet)
        replay_revision = await replay_first_event(fleet)
        await fleet.until_done("watcher")
        fleet.cluster.trim(1)
        rows = await explained(fleet, a, revision=replay_revision)
        assert (rows["h"]["stage"], rows["watcher"]["stage"]) == ("no_match", "done")
        assert "retention removed it" in rows["h"]["because"]


async def test_a_skip_applies_only_to_its_node(clock: MockClock) -> None:
    """With scope `node`, one node skipped the event and the other completed it."""

    async def fails_on_b(context: HookContext) -> None:
        if fleet.begun[-1].node == "b":
            raise ValueError("not here")

    async with running_fleet() as fleet:
        fleet.add_handler("h", fails_on_b, scope="node", max_attempts=1, on_failure="skip")
        a, _ = await fleet.start("a", "b")
        await trio.sleep(2)
        revision = fleet.cluster.put("k")
        await trio.sleep(2)
        response = await explain_on(fleet, a.service, {"revision": revision})
        assert isinstance(response, dict)
        stages = {row["group"]: row["stage"] for row in response["handlers"]}
        assert stages == {"hook.h@a": "done", "hook.h@b": "skipped"}


async def test_every_event_of_a_batch_names_its_attempt(clock: MockClock) -> None:
    """The batch is identified by its newest event, both during and after the attempt."""
    release = trio.Event()

    async def waits(context: HookContext) -> None:
        await release.wait()

    async with running_fleet() as fleet:
        fleet.add_handler("h", waits, batch_max=3, batch_wait="5s", partitions=1, timeout="30s")
        (a,) = await fleet.start("a")
        await settle(fleet)
        revisions = [fleet.cluster.put(key) for key in ("x", "y", "z")]
        await until(lambda: fleet.begun)
        for revision in revisions:
            row = (await explained(fleet, a, revision=revision))["h"]
            assert (row["stage"], row["attempt"]) == ("running", 1)
            assert "on a batch of 3 events, of which 3 is the newest" in row["because"]
        release.set()
        await fleet.until_done("h")
        for revision in revisions:
            row = (await explained(fleet, a, revision=revision))["h"]
            assert (row["stage"], row["attempt"], row["batch"]) == ("done", 1, 3)
            assert "batch of 3 events, of which 3 is the newest" in row["because"]
            assert [each["revisions"] for each in row["attempts"]] == [(1, 2, 3)]


async def test_an_event_filtered_out_earlier_is_not_reported_as_run(
    clock: MockClock,
) -> None:
    """The explanation notes that an earlier filter or `publish_topics` setting may have skipped
    it."""
    async with running_fleet() as fleet:
        fleet.cluster.emits_registrations = True
        fleet.add_handler("h", returns_immediately, filter='event.key == "a"')
        (a,) = await fleet.start("a")
        await settle(fleet)
        passed_over = fleet.cluster.put("b")
        fleet.cluster.do("hook.settings", {"publish_topics": ["hooks.cluster.*"]})
        kept_back = fleet.cluster.put("a")
        await fleet.until_done("h")
        fleet.cluster.do("hook.settings", {"publish_topics": []})
        ran = fleet.cluster.put("a")
        await fleet.until_done("h")
        row = (await explained(fleet, a, revision=kept_back))["h"]
        assert (row["stage"], row["attempts"]) == ("done", [])
        assert f"active until revision {ran - 1} skipped it" in row["because"]
        assert (await explained(fleet, a, revision=ran))["h"]["because"] is None
        fleet.handlers.clear()
        fleet.add_handler("h", returns_immediately, filter='event.key != "c"')
        await a.reload()
        await settle(fleet)
        row = (await explained(fleet, a, revision=passed_over))["h"]
        assert row["stage"] == "done"
        assert "skipped it, is not remembered" in row["because"]


@pytest.mark.parametrize("shaped", [{"debounce": "1s"}, {"throttle": "1s"}])
async def test_a_coalesced_event_names_its_replacement(
    shaped: dict[str, Any], clock: MockClock
) -> None:
    """A superseded event did not run.

    After a restart, the explanation says that this is unknown.
    """
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, **shaped)
        (a,) = await fleet.start("a")
        await settle(fleet)
        first, *over, newest = [fleet.cluster.put("k") for _ in range(4)]
        await trio.sleep(0.05)
        rows = [(await explained(fleet, a, revision=revision))["h"] for revision in over]
        assert [row["stage"] for row in rows] == ["ended", "ended"]
        assert f"event {over[1]} of its key supersedes it" in rows[0]["because"]
        await fleet.until_done("h")
        assert newest in fleet.revisions("h")
        ran = fleet.revisions("h")
        for revision in (first, *over, newest):
            row = (await explained(fleet, a, revision=revision))["h"]
            if revision in ran:
                assert (row["stage"], row["because"]) == ("done", None)
            else:
                assert (row["stage"], row["stood_for_by"]) == ("coalesced", newest)
                assert f"event {newest} of its key supersedes it" in row["because"]
        await a.stop()
        await a.start()
        await settle(fleet)
        row = (await explained(fleet, a, revision=over[0]))["h"]
        assert row["stage"] == "done"
        assert "is not remembered" in row["because"]


async def test_merging_prefers_the_node_with_history(clock: MockClock) -> None:
    """The row of the node that handled the event wins over one that knows only that it is
    finished."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, debounce="500ms")
        a, b = await fleet.start("a", "b")
        await trio.sleep(3)
        older, newer = fleet.cluster.put("k"), fleet.cluster.put("k")
        await fleet.until_done("h")
        for revision, stage in ((older, "coalesced"), (newer, "done")):
            responses = [[(await explained(fleet, n, revision=revision))["h"]] for n in (a, b)]
            (best,) = merge(responses)
            assert merge(reversed(responses)) == [best]
            assert (best["stage"], best["because"] or "") == (
                stage, f"it was not run: event {newer} of its key supersedes it"
                if stage == "coalesced" else "",
            )  # fmt: skip


@pytest.mark.parametrize("less", ["done", "before_start", "unread", "elsewhere"])
def test_merging_prefers_the_node_that_ran_the_event(less: str) -> None:
    """The best-informed row wins, in whichever order the nodes respond."""
    row = {"handler": "h", "group": "hook.h", "owner": "a", "attempts": []}
    done = {"outcome": "done", "events": 1, "started_ms": 1}
    other = {**row, "node": "a", "stage": less}
    knows = {**row, "node": "b", "stage": "done", "attempts": [done]}
    coalesced = {**row, "node": "b", "stage": "coalesced"}
    for best in (knows, coalesced):
        assert merge([[other], [best]]) == merge([[best], [other]]) == [best]
    assert merge([[coalesced], [knows]]) == [knows]


async def test_a_synthetic_event_is_only_routed(clock: MockClock) -> None:
    """A topic, key and payload are enough to tell which handlers would run."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, pattern="orders.>", filter="json.total > 10.0")
        fleet.add_handler("writes", returns_immediately, filter="data.value_size_bytes > 10")
        (a,) = await fleet.start("a")
        order = {"topic": "orders.created", "payload": '{"total": 12.5}'}
        assert (await explained(fleet, a, **order))["h"]["stage"] == "would_run"
        small = {"topic": "orders.created", "payload": '{"total": 1.5}'}
        assert (await explained(fleet, a, **small))["h"]["decision"] == "filter"
        write = {"topic": "hooks.kv.write_committed", "payload": {"value_size_bytes": 11}}
        assert (await explained(fleet, a, **write))["writes"]["stage"] == "would_run"
        assert fleet.cluster.revision == 0
        fleet.cluster.do("hook.settings", {"publish_topics": ["hooks.cluster.*"]})
        row = (await explained(fleet, a, **write))["writes"]
        assert (row["stage"], row["decision"]) == ("no_match", "not_published")
        assert "hooks.cluster.*" in row["because"]
        assert (await explained(fleet, a, **order))["h"]["stage"] == "would_run"


@pytest.mark.parametrize(
    ("condition", "sample", "stage", "words"),
    [
        ("json.total > 10.0", {}, "depends", "payload; json.total > 10.0 decides"),
        ("!has(data.nothing)", {}, "depends", "payload"),
        ('event.key == "a" && json.total > 10.0', {}, "depends", "key, payload"),
        ('event.key == "a" && json.total > 10.0', {"key": "b"}, "no_match", 'event.key == "a"'),
        ('event.key == "a"', {"key": "a"}, "would_run", None),
        ('event.topic == "orders.made"', {}, "would_run", None),
        ('event.actor == "ann"', {"payload": "{}"}, "depends", "event.actor"),
        ('json.total > 10.0 && data.key == "a"', {"key": "b"}, "no_match", 'data.key == "a"'),
        ("json.total > 10.0", {"payload": '{"total": 11.5}'}, "would_run", None),
        ("json.total > 10.0", {"payload": "{}"}, "would_fail", "cannot be evaluated"),
    ],
)
async def test_omitted_fields_of_a_synthetic_event_are_not_guessed(
    condition: str, sample: dict[str, Any], stage: str, words: str | None, clock: MockClock
) -> None:
    """A filter that reads an omitted field gives `depends`, unless another clause is false."""
    async with running_fleet() as fleet:
        fleet.add_handler("h", returns_immediately, pattern="orders.>", filter=condition)
        (a,) = await fleet.start("a")
        row = (await explained(fleet, a, topic="orders.made", **sample))["h"]
        assert row["stage"] == stage, row
        assert (row["because"] is None) == (words is None)
        assert words is None or words in row["because"]
        assert stage != "depends" or any(result is None for _, result in row["clauses"])


@pytest.mark.parametrize(
    ("what", "code", "words"),
    [
        ({"revision": 99}, "unknown_event", "not in the log yet"),
        ({"revision": 0}, "malformed", "positive integer"),
        ({}, "malformed", "either a revision or a topic"),
        ({"topic": "hooks.kv.write_commited"}, "unknown_topic", 'mean "hooks.kv.write_committed"'),
        ({"topic": "a..b"}, "malformed", ""),
        ({"revision": 1, "handler": "adit"}, "unknown_handler", 'did you mean "audit"'),
        ({"revison": 1}, "malformed", "revison"),
        ({"revision": 1, "handler": [1]}, "unknown_handler", ""),
        ({"revision": 2**80}, "malformed", "positive integer"),
        ({"revision": "1"}, "malformed", "positive integer"),
        ({"topic": 7}, "malformed", ""),
        ({"topic": "a.b", "key": 7}, "malformed", "key"),
        ({"topic": "a.b", "payload": [b"x"]}, "malformed", "not JSON"),
        ({"topic": "hooks.kv.write_committed", "payload": b"x"}, "malformed", "not JSON"),
    ],
)
async def test_an_invalid_query_is_refused(
    what: dict[str, Any], code: str, words: str, clock: MockClock
) -> None:
    """The rejection has an error code and, where possible, a suggestion."""
    async with running_fleet() as fleet:
        fleet.add_handler("audit", returns_immediately)
        (a,) = await fleet.start("a")
        fleet.cluster.put("k")
        refused = await explain_on(fleet, a.service, what)
        assert isinstance(refused, Rejection)
        assert (refused.code, words in refused.detail) == (code, True), refused
