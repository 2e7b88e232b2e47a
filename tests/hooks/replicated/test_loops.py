"""Loops of handlers end early and are named, while finite chains are left alone."""

from collections.abc import Callable
from typing import Any

import pytest

from pubsub import groups, loops
from tests.cluster.entries import Driver
from tests.hooks.jobs.test_submission import submitted
from tremula.events.event import Event
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.limits.keys import LOOP_WRITES_MAX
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
    (assignment,) = groups.assignments(driver.connection, name)
    row = [0, assignment.token, event.revision, [], False, 1, []]
    unit = [0, event.revision, as_operations(writes)]
    return [each[3] for each in driver.do("group.checkpoint", f"hook.{name}", name, [row], [unit])]


def by_job(driver: Driver, name: str, event: Event, writes: Writes) -> list[str]:
    meta = [1, event.revision, event.hops + 1]
    job_id, _ = driver.do("job.submit", *submitted(to_delivery(event), name=name), meta=meta)
    driver.do("group.join", "job.hooks", "w", 60_000)
    item = [job_id, driver.do("group.fetch", "job.hooks", "w", 1, 1 << 20)[0], "ack", None]
    units = [[job_id, as_operations(writes)]]
    return [each[2] for each in driver.do("group.settle", "job.hooks", "w", [item], units)]


def by_request(driver: Driver, name: str, event: Event, writes: Writes) -> list[str]:
    items = [["put", key, value] for key, value in writes.items()]
    result = driver.do("batch", items, meta=[1, event.revision, event.hops + 1])
    return [result.detail] if isinstance(result, Rejection) else []


def run(
    handlers: dict[str, Handler],
    first: Writes,
    write: Callable[[Driver, str, Event, Writes], list[str]] = by_effects,
    version: int = loops.SINCE,
    writes_max: int = 2_000,
) -> tuple[int, list[str]]:
    """Hand each write to each handler until none is left. Return their number, and the errors."""
    driver = Driver(commits_each=False, version=version)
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


@pytest.mark.parametrize(
    ("write", "named"), [(by_effects, '"a", "b"'), (by_job, '"a", "b"'), (by_request, "handlers")]
)
def test_two_handlers_that_rewrite_a_key_stop_early(write: Any, named: str) -> None:
    """A handler that only watches the key is not blamed."""
    handlers: dict[str, Handler] = {"a": rewrite, "b": rewrite, "watcher": lambda event: {}}
    written, errors = run(handlers, {"k": b""}, write)
    assert written == 15 + LOOP_WRITES_MAX
    assert errors
    assert all(error.startswith(f'a loop of {named} on key "k"') for error in errors)


def test_the_hop_limit_names_a_loop_through_two_keys() -> None:
    """Each handler writes the other one's key."""
    handlers: dict[str, Handler] = {
        "ping": lambda event: {"y": b""} if event.key == "x" else {},
        "pong": lambda event: {"x": b""} if event.key == "y" else {},
    }
    written, (error,) = run(handlers, {"x": b""})
    assert written == 1 + EFFECT_HOPS_MAX
    assert error.endswith('a loop of "ping", "pong" on key "x"')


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


def test_older_entries_have_only_the_hop_limit() -> None:
    """They must apply as they do on the nodes that are not upgraded yet."""
    handlers: dict[str, Handler] = {"a": rewrite, "b": rewrite}
    assert run(handlers, {"k": b""}, version=loops.SINCE - 1, writes_max=300) == (511, [])
