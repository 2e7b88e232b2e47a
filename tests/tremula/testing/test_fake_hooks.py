"""Hooks with typed payloads, in the fake cluster and in the simulator."""

import logging
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, NotRequired, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

from hooks.limits import DEFAULT_LIMITS
from tremula import Effect, HookContext, JobContext, Snooze, hook, job, publish, put
from tremula.testing import Cluster, FakeCluster, SimulatedCluster
from tremula.testing.fake_hooks import DefaultLimits

PARIS = datetime(2027, 1, 15, 9, tzinfo=ZoneInfo("Europe/Paris"))


@dataclass
class Deposit:
    cents: int
    at: datetime = PARIS


class Account(BaseModel):
    balance: Decimal
    opened: datetime


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Deposit, Deposit(5)),
        (Account | None, Account(balance=Decimal("1.10"), opened=PARIS)),
        (list[Deposit], [Deposit(1), Deposit(2)]),
        (dict[UUID, set[int]], {UUID(int=2): {3}}),
        (UUID, UUID(int=3)),
        (int, 123),
        (str, "123"),
        (str, '"quoted"'),
        (bytes, b"[1]"),
    ],
)
def test_a_value_arrives_as_it_was_sent(
    fake_cluster: FakeCluster, hint: Any, value: object
) -> None:
    """`publish`, `put` and a `submit` by name take the same values."""
    seen = []

    @hook(">")
    def on_event(context: HookContext, payload: hint) -> None:
        assert context.events[0].content() == context.content()
        assert "Paris" not in str(context.content())
        seen.append(repr(payload))

    @job("q")
    def work(job: JobContext, payload: hint) -> None:
        seen.append(repr(payload))

    fake_cluster.client.publish("t", value)
    fake_cluster.client.put("k", value)
    fake_cluster.client.submit("q", "work", {"payload": value})
    fake_cluster.run_hooks(on_event)
    fake_cluster.run_jobs(work)
    assert seen == [repr(value)] * 3


async def test_a_deleted_key_is_none(fake_cluster: FakeCluster) -> None:
    """A parameter with a default keeps it, and a misfit inside a union names its field."""
    seen = []

    @hook("hooks.kv.*")
    async def mirror(context: HookContext, index: str = "main", *, value: Deposit | None) -> None:
        seen.append((index, value))

    misfit = fake_cluster.client.put("k", {"cents": "many"})
    fake_cluster.client.delete("k")
    await fake_cluster.run_hooks_async(mirror, raise_errors=False)
    assert seen == [("main", None)]
    assert 'field "cents"' in fake_cluster.dead_letters("mirror")[misfit]


def test_a_failure_holds_only_its_key(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """It also holds the hooks after it. Its records are kept, and the whole traceback is logged."""

    @hook("t", max_attempts=2)
    def divide(context: HookContext, by: int) -> Effect:
        logging.getLogger("bank").warning("dividing by %d", by)
        try:
            return publish("divided", 6 // by)
        except ZeroDivisionError as error:
            raise LookupError("no share") from error

    @hook("t", after="divide")
    def audit(context: HookContext) -> Effect:
        return publish("audited", context.content())

    for key, by in ("a", 0), ("a", 1), ("b", 2):
        fake_cluster.client.publish("t", by, key=key)
    failed, *_ = fake_cluster.run_hooks(audit, divide, raise_errors=False)
    assert "dividing by 0" in failed.log
    assert "ZeroDivisionError" in caplog.text
    assert fake_cluster.run_hooks(audit, divide) == []
    with pytest.raises(LookupError):
        fake_cluster.run_hooks(divide, scheduled=True)
    fake_cluster.run_hooks(audit, divide)
    assert [event.content() for event in fake_cluster.events("audited")] == [2, 0, 1]
    assert list(fake_cluster.dead_letters("divide")) == [1]


def test_what_cannot_run_is_refused(fake_cluster: FakeCluster) -> None:
    """None of these may pass as a hook without events."""

    @hook("t", batch_max=2)
    def single(context: HookContext, deposit: Deposit) -> None: ...

    with pytest.raises(TypeError, match="gets a list"):
        fake_cluster.run_hooks(single)

    @hook("t")
    def no_context(deposit: Deposit) -> None: ...

    with pytest.raises(TypeError, match='the context as "deposit"'):
        fake_cluster.run_hooks(no_context)
    with pytest.raises(ValueError, match="timeout: expected"):
        fake_cluster.run_hooks(hook("t", name="slow", timeout="5m")(lambda context: None))
    fake_cluster.client.publish("t", 1)
    with pytest.raises(RuntimeError, match="at most 100"):
        fake_cluster.run_hooks(hook("t", name="many")(lambda context: [put("k", "")] * 101))
    with pytest.raises(RuntimeError, match="hops"):
        fake_cluster.run_hooks(hook("t", name="loop")(lambda context: publish("t", 1)))
    assert DefaultLimits() == tuple(getattr(DEFAULT_LIMITS, key) for key in DefaultLimits._fields)


class Line(TypedDict):
    sku: str
    note: "Annotated[NotRequired[str], 'free text']"


def test_a_typed_dict_needs_its_required_keys(fake_cluster: FakeCluster) -> None:
    """This also holds inside other types."""

    @hook("t")
    def pack(context: HookContext, lines: list[Line] | None) -> None: ...

    fake_cluster.client.publish("t", [{"sku": "a"}])
    fake_cluster.client.publish("t", [{"note": "b"}])
    complete, partial = fake_cluster.run_hooks(pack, raise_errors=False)
    assert (complete.state, partial.state) == ("completed", "dead")
    assert 'field "sku" is missing' in str(partial.error)


def test_a_payload_parameter_with_a_default_is_reported(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """It would never get a payload."""

    @hook("t")
    def optional(context: HookContext, deposit: Deposit | None = None) -> None: ...

    fake_cluster.run_hooks(optional)
    assert 'optional does not get the payload as "deposit"' in caplog.text


@pytest.mark.slow
def test_the_fake_filters_and_debounces_as_a_node_does(fake_cluster: FakeCluster) -> None:
    """An event that is excluded, or on which the filter fails, replaces no other."""
    calls: list[tuple[int, int]] = []
    events = [publish("t", each, key="k") for each in ({}, Deposit(1), Deposit(2), Deposit(0))]

    @hook("t", filter="json.cents > 0", debounce="1s", start="earliest")
    def credit(context: HookContext, deposit: Deposit) -> None:
        calls.append((deposit.cents, context.coalesced))

    fake_cluster.client.publish_batch(events)
    fake_cluster.run_hooks(credit, raise_errors=False)
    (error,) = fake_cluster.dead_letters("credit").values()

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish_batch(events)
        await cluster.settle()
        assert list(cluster.dead_letters("credit").values()) == [error]

    SimulatedCluster(seed=1).run(scenario, hooks=[credit])
    assert calls == [(2, 1)] * 2


@pytest.mark.slow
def test_the_fake_treats_a_batch_as_a_node_does(fake_cluster: FakeCluster) -> None:
    """A misfit is the only dead letter, and a snooze keeps the order and uses no attempt."""
    calls: list[tuple[int, list[int]]] = []
    payloads = Deposit(1), {"cents": "two"}, Deposit(3)
    events = [publish("t", each, key="k") for each in payloads]

    @hook("t", batch_max=3, max_attempts=1, start="earliest")
    def credit(context: HookContext, deposits: list[Deposit]) -> Effect:
        calls.append((context.attempt, [each.cents for each in deposits]))
        if len(calls) == 1:
            raise Snooze("2s")
        return put("last", deposits[-1])

    def check(cluster: Cluster | FakeCluster) -> None:
        assert calls == [(1, [1]), (1, [1]), (1, [3])]
        (error,) = cluster.dead_letters("credit").values()
        assert 'field "cents": expected int' in error
        calls.clear()

    fake_cluster.client.publish_batch(events)
    for _ in range(2):
        fake_cluster.run_hooks(credit, scheduled=True, raise_errors=False)
    check(fake_cluster)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish_batch(events)
        await cluster.settle()
        snoozed, again, _ = cluster.attempts("credit")
        assert again.began_s - snoozed.began_s > 1.9
        check(cluster)

    SimulatedCluster(seed=1).run(scenario, hooks=[credit])
