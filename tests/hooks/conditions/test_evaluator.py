"""Which evaluations move from the event loop to the worker process, and how handlers use them."""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from hooks.conditions import evaluator as evaluator_module
from hooks.conditions import patterns
from hooks.conditions.condition import Condition, ConditionFailed
from hooks.conditions.evaluation import Evaluation, EvaluationKind
from hooks.conditions.evaluator import WorkerEvaluator
from hooks.conditions.variables import TooCostly
from hooks.control import backtest, explain
from hooks.execution.reading import filters
from tests.hooks.conditions.evaluation import ORDER, written
from tests.hooks.fleet import assert_in_order, returns_immediately, running_fleet, takes_10_ms
from tests.hooks.workbench import ListLog

RANDOM_TEXT = "".join(Random(1).choices("ab", k=60_000))
MAIL = r'json.mail.matches("^\\w+@\\w+\\.\\w+$") && json.name.matches("^\\w+ \\w+$")'
FOLDED = r"data.value.matches(r'(?i)^[\S]+$')"  # slow to compile, so always in the worker


def evaluation(rule: str | dict[str, Any], value: object) -> Evaluation:
    """Build the evaluation of a condition or a schema for a written value."""
    if not isinstance(value, bytes):
        value = json.dumps(value, separators=(",", ":")).encode()
    if isinstance(rule, str):
        return Evaluation(EvaluationKind.CONDITION, rule, written(value))
    return Evaluation(EvaluationKind.SCHEMA, json.dumps(rule), written(value))


COSTLY: list[tuple[Any, object]] = [
    ('data.value.matches("a.{24}c")', RANDOM_TEXT.encode() * 17),
    (FOLDED, b"a"),
    ('duration(data.value) > duration("1s")', b"1s" * 500_000),
    ("&&".join(["json.a != 1"] * 80), {"a": [{}] * 1_000}),
    ("json.l.all(x, !json.a.contains(x))", {"a": "a" * 2_499, "l": ["a" * 300 + "baa"] * 150}),
    ("json.all(zone, timestamp(0).getHours(zone) >= 0)", ["UTC"]),
    ("json.all(x, x >= 0)", [0] * 20_000),
    ({"pattern": "a[ab]{200}c"}, RANDOM_TEXT),
    ({"pattern": r"^\p{L}{1,255}$"}, "a"),
    ({"pattern": r"\d\w\s" * 300}, "a"),
    ({"pattern": r"(?i)[\s\S]"}, "a"),
    ({"format": "regex"}, r"\d\w" * 5_000),
    ({"uniqueItems": True}, [2**63 + number for number in range(800)]),
    ({"items": {"uniqueItems": True}}, [[number * 1e-300 for number in range(1, 14)]] * 100),
    ({"items": {"enum": [number + 0.5 for number in range(1_000)]}}, [0] * 100),
    ({"items": {"multipleOf": 1e-308}}, [1]),
    ({"items": {"allOf": [{"type": "integer"}] * 250}}, [0] * 30_000),
    ({"anyOf": [{"items": {"type": "string"}}] * 2}, [0] * 2_000),
]
ORDINARY: list[tuple[Any, object]] = [
    (MAIL, {"mail": "a@b.c", "name": "a b"}),
    ('data.value.matches("(?i)^[a-zа-я]+$")', RANDOM_TEXT[:10_000].encode()),  # noqa: RUF001
    ('!data.value.contains("x") && size(data.value) > 0', RANDOM_TEXT.encode() * 17),
    ("json.items.all(item, item.n > 0)", {"items": ORDER["items"] * 150}),
    ({"pattern": "^.{1,255}$"}, "a" * 255),
    ({"items": {"properties": {"n": {"minimum": 1}}, "required": ["sku"]}}, ORDER["items"] * 900),
    ({"items": {"anyOf": [{"type": "null"}, {"format": "date"}]}}, [None, "2026-12-25"] * 1_000),
    ({"uniqueItems": True}, list(range(1_000))),
]


@pytest.mark.parametrize(("rule", "value"), COSTLY, ids=range(len(COSTLY)))
def test_costly_rules_are_not_evaluated_in_the_event_loop(rule: Any, value: object) -> None:
    """The worst case of each cost estimate raises `TooCostly` when it is evaluated inline."""
    with pytest.raises(TooCostly):
        evaluation(rule, value).run(inline=True)


@pytest.mark.parametrize("commits", [150, 2_000])
@pytest.mark.parametrize(
    "text", ['json.ref == "main"', 'json.commits.exists(c, c.message.contains("fix"))']
)
def test_json_of_any_size_is_parsed_in_the_worker(text: str, commits: int) -> None:
    """A filter can read a GitHub push of 70 kB or of almost 1 MiB, but not in the event loop."""
    commit = {"id": "a" * 40, "message": "fix " * 100, "added": ["a.py"]}
    large = evaluation(text, {"ref": "main", "commits": [commit] * commits})
    with pytest.raises(TooCostly):
        large.run(inline=True)
    large.run()
    assert large.result is True


@pytest.mark.parametrize(("rule", "value"), ORDINARY, ids=range(len(ORDINARY)))
def test_ordinary_rules_need_no_worker(rule: Any, value: object) -> None:
    """Ordinary conditions and schemas are evaluated inline, even for fairly large values."""
    (cheap := evaluation(rule, value)).run(inline=True)
    assert cheap.result is True


def test_a_pattern_is_compiled_once() -> None:
    """Each regex of a condition is compiled once, however many events are evaluated."""
    condition = Condition(MAIL)
    patterns._matcher.cache_clear()
    for number in range(10):
        assert condition.decide(written({"mail": f"{number}@b.c", "name": "é b"})) is True
    assert patterns._matcher.cache_info()[:2] == (18, 2)


@asynccontextmanager
async def running_evaluator() -> AsyncIterator[tuple[WorkerEvaluator, list[trio.Process]]]:
    """Yield a running evaluator and its processes, and check afterwards that all have exited."""
    processes: list[trio.Process] = []

    async def spawn(command: list[str], **options: Any) -> trio.Process:
        processes.append(await trio.lowlevel.open_process(command, **options))
        return processes[-1]

    worker = WorkerEvaluator(spawn, os.environ, ListLog())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run)
        yield worker, processes
        nursery.cancel_scope.cancel()
    assert all(process.returncode is not None for process in processes)


@pytest.mark.slow
async def test_the_worker_gives_the_same_results() -> None:
    """The worker agrees with in-process evaluation, and is restarted if it is killed."""
    cases = [(FOLDED, b"a"), (FOLDED, b"a b"), ("json.x", {}), ({"type": "string"}, 1), ({}, 1)]
    async with running_evaluator() as (worker, processes):
        for rule, value in cases * 2:
            local, remote = evaluation(rule, value), evaluation(rule, value)
            local.run()
            await worker.evaluate(remote)
            assert (type(remote.result), remote.result) == (type(local.result), local.result)
        processes[0].kill()
        await worker.evaluate(again := evaluation(FOLDED, b"a"))
        assert (again.result, len(processes)) == (True, 2)


@pytest.mark.slow
async def test_an_evaluation_that_exceeds_its_time_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """An evaluation that exceeds the CPU time limit fails, and the next one gets a new worker."""
    endless = evaluation({"items": {"enum": [n + 0.5 for n in range(1_000)] + [0]}}, [0] * 30_000)
    async with running_evaluator() as (worker, _):
        with monkeypatch.context() as patch:
            patch.setattr(evaluator_module, "EVALUATION_CPU_S_MAX", 0.1)
            await worker.evaluate(endless)
        assert endless.result == ConditionFailed("it takes more than 0.1 s of CPU time")
        await worker.evaluate(after := evaluation(FOLDED, b"a"))
        assert after.result is True


async def test_handlers_get_their_events_through_costly_filters(clock: MockClock) -> None:
    """A filter in the worker preserves order and `after`, and explain and backtest agree."""
    async with running_fleet() as fleet:
        fleet.add_handler("costly", takes_10_ms, filter=FOLDED)
        fleet.add_handler("later", returns_immediately, after=["costly"])
        (node,) = await fleet.start("a")
        revisions = [fleet.cluster.put(f"k{n % 3}", b"a b" if n % 2 else b"a") for n in range(20)]
        await fleet.until_done("later", revisions[-1])
        assert sorted(fleet.revisions("costly")) == revisions[::2]
        assert_in_order(fleet, "costly")
        ended = [(run.handler, run.revision) for run in fleet.ended]
        for revision in revisions[::2]:
            assert ended.index(("costly", revision)) < ended.index(("later", revision))
        tested = await backtest.run_backtest(
            node.service, "costly", revisions[0], revisions[-1], {}
        )
        assert [match["revision"] for match in tested["matches"]] == revisions[::2]

        async def published(topic: str, revision: int) -> list[Any]:
            return []

        query = {"revision": revisions[1], "handler": "costly"}
        (row,) = (await explain.explain(node.service, query, published))["handlers"]
        assert row["clauses"] == [[FOLDED, False]]


async def test_many_filters_are_evaluated_in_slices(
    clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every handler gets each of its events once, even if each evaluation uses up a time slice."""
    decide = filters.routing.decide_filter
    turns: list[int] = []
    turn = 0

    def slowly(*arguments: Any, **options: Any) -> Any:
        turns.append(turn)
        clock.jump(2 * evaluator_module.SLICE_S)
        return decide(*arguments, **options)

    class CountTurns(trio.abc.Instrument):
        def after_io_wait(self, timeout: float) -> None:
            nonlocal turn
            turn += 1

    trio.lowlevel.add_instrument(CountTurns())
    monkeypatch.setattr(filters.routing, "decide_filter", slowly)
    async with running_fleet() as fleet:
        for number in range(3):
            fleet.add_handler(f"h{number}", returns_immediately, filter=f'data.key == "k{number}"')
        revisions = [fleet.cluster.put(f"k{number % 3}") for number in range(30)]
        await fleet.start("a")
        for number in range(3):
            await fleet.until_done(f"h{number}", revisions[-1])
            assert fleet.revisions(f"h{number}") == revisions[number::3]
    assert len(set(turns)) == len(turns) == 90
