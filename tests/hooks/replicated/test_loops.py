"""Loops of handlers end early and are named, while finite chains are left alone."""

from collections.abc import Callable
from typing import Any

import msgpack
import pytest

from hooks.configuration.definition import HandlerDefinition, HandlerType
from pubsub import chains, group_reads, loops
from tests.harness.entries import Driver
from tests.hooks.jobs.submissions import submitted
from tremula.events import sources
from tremula.events.event import Event, expand_meta
from tremula.events.topics import Pattern
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.limits.keys import HANDLER_LOOP_WRITES_MAX, LOOP_WRITES_MAX
from tremula.runtime.api.delivery import to_delivery
from tremula.values.rejection import Rejection

WRITES = "hooks.kv.write_committed"
Writes = dict[str, bytes]
Handler = Callable[[Event], Writes]


def rewrite(event: Event) -> Writes:
    return {str(event.key): b"again"}


def as_operations(writes: Writes) -> list[Any]:
    return [["put", [key, value]] for key, value in writes.items()]


def by_effects(driver: Driver, name: str, event: Event, writes: Writes) -> list[str]:
    """Return the writes as a handler's effects. Like the next two, return the errors."""
    (assignment,) = group_reads.assignments(driver.connection, name)
    row = [0, assignment.token, event.revision, [], False, 1, []]
    unit = [0, event.revision, as_operations(writes)]
    return [each[3] for each in driver.do("group.checkpoint", f"hook.{name}", name, [row], [unit])]


def request_meta(driver: Driver, name: str, event: Event) -> list[Any]:
    hops = event.hops + 1
    has_source = driver.machine.entry_version >= sources.SINCE
    return [1, event.revision, [hops, sources.of_hook(name)] if has_source else hops]


def by_job(driver: Driver, name: str, event: Event, writes: Writes) -> list[str]:
    meta = request_meta(driver, name, event)
    result = driver.do("job.submit", *submitted(to_delivery(event), name=name), meta=meta)
    if isinstance(result, Rejection):
        return [result.detail]
    job_id, _ = result
    driver.do("group.join", "job.hooks", "w", 60_000)
    item = [job_id, driver.do("group.fetch", "job.hooks", "w", 1, 1 << 20)[0], "ack", None]
    units = [[job_id, as_operations(writes)]]
    return [each[2] for each in driver.do("group.settle", "job.hooks", "w", [item], units)]


def by_request(driver: Driver, name: str, event: Event, writes: Writes) -> list[str]:
    items = [["put", key, value] for key, value in writes.items()]
    result = driver.do("batch", items, meta=request_meta(driver, name, event))
    return [result.detail] if isinstance(result, Rejection) else []


def run(
    handlers: dict[str, Handler],
    first: Writes,
    write: Callable[[Driver, str, Event, Writes], list[str]] = by_effects,
    version: int = chains.SINCE,
    writes_max: int = 5_000,
    max_hops: dict[str, int] | None = None,
) -> tuple[int, list[str]]:
    """Hand each write to each handler until none is left. Return their number, and the errors."""
    driver = Driver(commits_each=False, version=version)
    for name, limit in (max_hops or {}).items():
        definition = HandlerDefinition(
            name=name, pattern=Pattern(WRITES), type=HandlerType.IN_PROCESS, partitions=1,
            max_hops=limit,
        )  # fmt: skip
        deploy = ["a", definition.policy(), True, [], False, False]
        assert driver.do("hook.deploy", *deploy, actor="team") is True
    for name in handlers:
        driver.do("group.define", f"hook.{name}", WRITES, 1, "earliest", 1)
        driver.do("group.join", f"hook.{name}", name, 60_000)
    for key, value in first.items():
        driver.do("put", key, value)
    written, revision = 0, 1
    errors: list[str] = []
    while written < writes_max and (events := driver.log(revision)):
        revision = events[-1].revision + 1
        for event in (each for each in events if each.topic == WRITES):
            written += 1
            for name, handler in handlers.items():
                if writes := handler(event):
                    errors += write(driver, name, event, writes)
    return written, errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "named"), [(by_effects, '"a", "b"'), (by_job, '"a", "b"'), (by_request, "handlers")]
)
def test_entry_version_13_counts_every_rewrite(write: Any, named: str) -> None:
    """A handler that only watches the key is not blamed."""
    handlers: dict[str, Handler] = {"a": rewrite, "b": rewrite, "watcher": lambda event: {}}
    written, errors = run(handlers, {"k": b""}, write, version=loops.SINCE)
    assert written == 15 + LOOP_WRITES_MAX
    assert errors
    assert all(error.startswith(f'a loop of {named} on key "k"') for error in errors)


@pytest.mark.parametrize("version", [loops.SINCE, chains.SINCE])
def test_the_hop_limit_names_a_loop_through_two_keys(version: int) -> None:
    """Each handler writes the other one's key."""
    handlers: dict[str, Handler] = {
        "ping": lambda event: {"y": b""} if event.key == "x" else {},
        "pong": lambda event: {"x": b""} if event.key == "y" else {},
    }
    written, (error,) = run(handlers, {"x": b""}, version=version)
    assert written == 1 + EFFECT_HOPS_MAX
    assert error.endswith('a loop of "ping", "pong" on key "x"')


@pytest.mark.slow
def test_countdowns_reach_zero() -> None:
    """Each change that starts one has its own count, even on one key and in one chain."""

    def step(event: Event) -> Writes:
        if event.key == "start":
            return {f"item/{number}": b"" for number in range(30)}
        if event.key != "k":
            return {"k": b"14"}
        left = int(event.value or b"")
        return {"k": b"%d" % (left - 1)} if left else {}

    assert run({"h": step}, {"start": b""}) == (1 + 30 + 30 * 15, [])


def test_handlers_that_converge_are_left_alone() -> None:
    """Each of five handlers adds its letter to the value of the event, in every order."""

    def adding(letter: bytes) -> Handler:
        return lambda event: {} if letter in event.data[0] else {"k": event.data[0] + letter}

    assert run({name: adding(name.encode()) for name in "abcde"}, {"k": b""}) == (326, [])


def test_fan_out_may_return_to_its_key() -> None:
    """Hundreds of items, deep in a chain, each update the order that they came from."""

    def step(event: Event) -> Writes:
        if event.key == "order":
            return {"stage/1": b""} if event.value == b"new" else {}
        if event.key == "stage/4":
            return {f"item/{number}": b"" for number in range(300)}
        kind, number = str(event.key).split("/")
        return {"order": b"updated"} if kind == "item" else {f"stage/{int(number) + 1}": b""}

    assert run({"h": step}, {"order": b"new"}) == (1 + 4 + 2 * 300, [])


@pytest.mark.slow
def test_older_entries_have_only_the_hop_limit() -> None:
    """They must apply as they do on the nodes that are not upgraded yet."""
    handlers: dict[str, Handler] = {"a": rewrite, "b": rewrite}
    assert run(handlers, {"k": b""}, version=loops.SINCE - 1, writes_max=300) == (511, [])


@pytest.mark.parametrize(
    "write", [by_effects, pytest.param(by_job, marks=pytest.mark.slow), by_request]
)
def test_two_handlers_that_rewrite_a_key_stop_early(write: Any) -> None:
    """A handler that only watches the key is not blamed."""
    handlers: dict[str, Handler] = {"a": rewrite, "b": rewrite, "watcher": lambda event: {}}
    written, errors = run(handlers, {"k": b""}, write)
    assert 2 * LOOP_WRITES_MAX < written < 2 * LOOP_WRITES_MAX + 32
    assert errors
    assert all(error.startswith('a loop of "a", "b" on key "k"') for error in errors)


@pytest.mark.slow
@pytest.mark.parametrize("is_rewritten", [False, True])
def test_progress_updates_are_no_loop(is_rewritten: bool) -> None:
    """A record passes four states, and gets 400 updates, which a handler may rewrite once."""

    def step(event: Event) -> Writes:
        if event.key != "k":
            return {"k": b"progress"}
        if event.value == b"4":
            return {f"item/{number}": b"" for number in range(400)}
        if event.data[0].isdigit():
            return {"k": b"%d" % (int(event.data[0]) + 1)}
        return {"k": b"percent"} if is_rewritten and event.value == b"progress" else {}

    assert run({"h": step}, {"k": b"0"}) == (5 + 400 * (2 + is_rewritten), [])


@pytest.mark.slow
@pytest.mark.parametrize(("write", "limit"), [(by_effects, 300), (by_job, 30), (by_request, 30)])
def test_a_declared_limit_holds_exactly(write: Any, limit: int) -> None:
    """A handler that copies each step needs no declaration."""
    handlers: dict[str, Handler] = {
        "h": lambda event: rewrite(event) if event.key == "k" else {},
        "copy": lambda event: {"copy": b""} if event.key == "k" else {},
    }
    assert run(handlers, {"k": b""}, write, max_hops={"h": limit}) == (
        2 * (1 + limit),
        [f'a chain of more than {limit} effects: a loop of "h" on key "k"'],
    )


def test_a_loop_does_not_inherit_the_limit_of_its_cause() -> None:
    """It gets the default number of hops after the handler that declared more."""
    handlers: dict[str, Handler] = {
        "h": lambda event: {"k": b""} if event.key == "start" else {},
        "tight": lambda event: rewrite(event) if event.key == "k" else {},
    }
    written, (error,) = run(handlers, {"start": b""}, max_hops={"h": 1_000})
    assert written == 2 + EFFECT_HOPS_MAX
    assert error.endswith('a loop of "tight" on key "k"')


@pytest.mark.slow
def test_doubling_ends_early_however_deep_it_begins() -> None:
    """The first change of the key is then no longer among the causes that apply reads."""
    handlers: dict[str, Handler] = {
        "a": rewrite,
        "b": lambda event: rewrite(event) if event.hops > 60 else {},
    }
    written, errors = run(handlers, {"k": b""}, max_hops={"a": 10_000, "b": 10_000})
    assert written < 3 * LOOP_WRITES_MAX
    assert errors[0].startswith('a loop of "a", "b" on key "k"')


@pytest.mark.slow
def test_a_raised_limit_ignores_writes_that_cause_nothing() -> None:
    """Each page of an import has rows, and each row makes two writes."""

    def step(event: Event) -> Writes:
        kind, _, number = str(event.key).partition("/")
        if kind == "page" and int(number) < 16:
            rows = {f"row/{number}.{row}": b"" for row in range(50)}
            return rows | {f"page/{int(number) + 1}": b""}
        return {f"stored/{number}": b"", "count": b""} if kind == "row" else {}

    assert run({"h": step}, {"page/0": b""}, max_hops={"h": 100}) == (17 + 16 * 50 * 3, [])


@pytest.mark.slow
def test_doubling_on_new_keys_ends_despite_a_raised_limit() -> None:
    """The hop limit alone would never end it. Rejecting a later write of the same effects must
    not undo the count."""

    def split(event: Event) -> Writes:
        if event.key == "count":
            return {}
        sides = "01" if event.hops else "0"
        return {"count": b"", **{f"{event.key}{side}": b"" for side in sides}}

    written, errors = run({"h": split}, {"k": b""}, max_hops={"h": 10_000})
    assert written < 7 * HANDLER_LOOP_WRITES_MAX
    assert errors[0].startswith('a loop of "h" on key')


@pytest.mark.parametrize(
    ("version", "delay_ms", "hops"),
    [(chains.SINCE, 999, 9), (chains.SINCE, 1_000, 0), (chains.SINCE - 1, 1_000, 9)],
)
def test_a_long_delay_starts_a_new_chain(version: int, delay_ms: int, hops: int) -> None:
    """Delayed events and jobs both start one, and keep their cause."""
    driver, meta = Driver(version=version), ["c", 1, 9]
    driver.do("publish_later", "tick", None, b"", None, None, None, delay_ms, meta=meta)
    driver.do("job.submit", "q", "n", b"", None, None, {"delay_ms": delay_ms}, meta=meta)
    _, stored = msgpack.unpackb(driver.connection.execute("SELECT event FROM delayed_events").get)
    assert expand_meta(stored)[1:4] == ("c", 1, hops)
    assert driver.log(1)[-1].hops == hops
