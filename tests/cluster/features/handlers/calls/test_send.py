"""The effect `send`."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest

from simulation.testing import Cluster, SimulatedCluster
from tests.cluster.features.handlers.calls.desk import batched, picky
from tremula import Effect, HookContext, HookGroup, hook, increment, publish, publish_later, send
from tremula.errors import Rejected
from tremula.testing import FakeCluster

bank = HookGroup("bank")


@dataclass
class Payment:
    euros: Decimal


@dataclass
class Refund:
    euros: Decimal


@bank.hook("bank.pay")
async def pay(context: HookContext) -> list[Effect]:
    payment = Payment(Decimal("0.30"))
    return [
        send(credit, payment, key="now"),
        send(credit, payment, key="later", delay="2s"),
        send(credit, payment, key="timer", delay="2s", name="due"),
    ]


@bank.hook("bank.credit")
async def credit(context: HookContext, payment: Payment) -> Effect:
    return increment(str(context.key), int(payment.euros * 100))


@hook(keys="accounts/")
def on_keys(context: HookContext) -> None:
    pass


def test_it_equals_a_publish() -> None:
    """So it needs nothing new from a node, an outbox or a user's test."""
    options: dict[str, Any] = {"key": "k", "headers": {"a": "b"}}
    assert send(picky, 3, topic="picky.a", **options) == publish("picky.a", 3, **options)
    options["delay"] = "0s"
    assert send(pay, **options) == publish_later("bank.pay", None, **options)


@pytest.mark.parametrize(
    ("target", "options", "message"),
    [
        (picky, {}, "specify a topic"),
        (picky, {"topic": "other"}, "specify a topic"),
        (pay, {"topic": "bank.credit"}, "specify a topic"),
        (pay, {"name": "due"}, "needs a delay"),
        (batched, {}, "takes a batch"),
        (on_keys, {}, "changes of keys"),
        (bank, {}, "with a pattern"),
        ("bank.pay", {}, "use publish"),
    ],
)
def test_an_unclear_target_is_refused(target: Any, options: dict[str, Any], message: str) -> None:
    """The event would not reach the function as written."""
    with pytest.raises(TypeError, match=message):
        send(target, **options)


def receiver(hint: object, received: list[object]) -> Any:
    def receive(context: HookContext, payload: object) -> None:
        received.append(payload)

    receive.__annotations__["payload"] = hint
    return hook("inbox")(receive)


@pytest.mark.parametrize(
    ("hint", "payload"),
    [(str, '"a"'), (int | str, "12"), (Any, "true"), (str | None, None), (bytes, b"1")],
)
def test_a_payload_keeps_its_type(fake_cluster: FakeCluster, hint: object, payload: object) -> None:
    """A string stays one, even if it looks like JSON."""
    received: list[object] = []
    receive = receiver(hint, received)
    fake_cluster.client.batch([send(receive, payload)])
    fake_cluster.run_hooks(receive)
    assert received == [payload]


@pytest.mark.parametrize(
    ("hint", "payload"),
    [(Payment | Refund, Refund(Decimal(1))), (bytes | None, None), (int, "five"), (int, None)],
)
def test_a_payload_that_would_not_arrive_is_refused(hint: object, payload: object) -> None:
    """Otherwise the sender would commit, and a refund could be booked as a payment."""
    with pytest.raises(TypeError, match="does not fit receive"):
        send(receiver(hint, []), payload)


def test_a_parameter_with_a_default_takes_no_payload() -> None:
    """A type checker accepts this, but the hook would get 1."""

    @hook("add")
    def add(context: HookContext, amount: int = 1) -> None:
        pass

    assert send(add) == publish("add", None)
    with pytest.raises(TypeError, match='"amount" would keep its default'):
        send(add, 30)


def test_a_timer_for_another_handler_is_refused(fake_cluster: FakeCluster) -> None:
    """The sender's pattern matches too, so it would get the timer itself."""

    @hook("bank.*")
    def audit(context: HookContext) -> Effect:
        return send(pay, key="k", delay="1s", name="due")

    fake_cluster.client.publish("bank.opened", b"")
    with pytest.raises(TypeError, match='pay does not belong to "audit"'):
        fake_cluster.run_hooks(audit)


@pytest.mark.slow
def test_a_payload_arrives_at_once_later_or_by_timer() -> None:
    """The second timer replaces the first."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.batch([send(pay, key="ann")] * 2)
            for expected in ({"now": b"60"}, {"now": b"60", "later": b"60", "timer": b"30"}):
                await cluster.sleep(1.5)
                entries = [await client.get(key) for key in ("now", "later", "timer")]
                assert {each.key: each.value for each in entries if each} == expected

    SimulatedCluster(1).run(scenario, hooks=[bank], nodes=1)


@pytest.mark.slow
def test_a_call_to_a_group_by_name_needs_a_topic() -> None:
    """Its functions have several, even without a wildcard."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            with pytest.raises(Rejected, match="no single topic"):
                await client.call("bank")

    SimulatedCluster(1).run(scenario, hooks=[bank], nodes=1)
