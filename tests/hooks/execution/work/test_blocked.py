"""A failed event holds its key, and only that, until it succeeds or an operator gives it up."""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import pytest

from cluster.features.support.diagnosis import handler_findings
from hooks.execution.work import folding
from tremula import GiveUp, HookContext, hook, publish
from tremula.errors import Timeout
from tremula.testing import Cluster, FakeCluster, SimulatedCluster

pytestmark = pytest.mark.slow


class Orders:
    """A hook that fails for the payloads in `bad`."""

    def __init__(self, **options: Any) -> None:
        self.bad: set[bytes] = {b"bad"}
        self.attempts = Counter[bytes]()
        self.done: defaultdict[str | None, list[bytes]] = defaultdict(list)

        @hook("orders", name="h", loop="trio", **options)
        async def handle(context: HookContext) -> None:
            payload = context.event.payload
            self.attempts[payload] += 1
            if payload == b"invalid":
                raise GiveUp("it has no amount")
            if payload in self.bad:
                raise ConnectionError("the database is down")
            self.done[context.key].append(payload)

        self.handle = handle

    def play(
        self, scenario: Callable[[Cluster, Any], Awaitable[None]], nodes: int = 1, idle: int = 0
    ) -> None:
        """`idle` further hooks take their share of the node's buffer."""

        def idle_hook(number: int) -> Any:
            async def ignore(context: HookContext) -> None:
                pass

            return hook("other", name=f"idle{number}", loop="trio")(ignore)

        async def main(cluster: Cluster) -> None:
            await cluster.settle()
            async with cluster.client() as client:
                await scenario(cluster, client)

        hooks = [self.handle, *map(idle_hook, range(idle))]
        SimulatedCluster(1).run(main, hooks=hooks, nodes=nodes, loop="trio", within_s=3_000)


async def remedies(client: Any) -> str:
    findings = handler_findings(await client.hooks.list(), await client.hooks.settings())
    return str([each.remedy for each in findings if each.level != "ok"])


def test_it_is_reported_and_retried_on_request() -> None:
    """The backoff passes the limit of other hooks, and any node can end it."""
    orders = Orders()

    async def scenario(cluster: Cluster, client: Any) -> None:
        held = await client.publish("orders", b"bad", key="a")
        later = await client.publish("orders", b"later", key="a")
        await client.publish("orders", b"other", key="b")
        await cluster.sleep(7)
        assert f"cluster hook give-up h {held}" in await remedies(client)
        await cluster.sleep(120)
        assert orders.done == {"b": [b"other"]}
        assert orders.attempts[b"bad"] <= 12
        orders.bad.clear()
        await client.hooks.retry("h")
        assert (await client.wait_handled("h", later, timeout="1s")).is_done
        assert orders.done["a"] == [b"bad", b"later"]
        await cluster.sleep(6)
        assert await remedies(client) == "[]"

    orders.play(scenario, nodes=3)


@pytest.mark.parametrize(
    "options", [{}, {"on_failure": "block"}, {"batch_max": 4}, {"retry_for": "1h"}], ids=str
)
def test_an_operator_gives_it_up(options: dict[str, Any]) -> None:
    """It gets no further attempt, keeps its error, and cannot undo the later event."""
    orders = Orders(**options)

    async def scenario(cluster: Cluster, client: Any) -> None:
        held = await client.publish("orders", b"bad", key="a")
        later = await client.publish("orders", b"later", key="a")
        with pytest.raises(Timeout, match=f"event {held} has failed: .*the database is down"):
            await client.wait_handled("h", later, timeout="8s")
        attempts = orders.attempts[b"bad"]
        assert await client.hooks.give_up("h", held)
        assert (await client.wait_handled("h", later, timeout="1s")).is_done
        assert "the database is down" in cluster.dead_letters("h")[held]
        assert orders.attempts[b"bad"] == attempts
        assert not await client.hooks.give_up("h", held)
        assert (await client.group("hook.h").redrive([held])).superseded == [held]
        orders.bad.clear()
        await client.group("hook.h").redrive([held], force=True)
        await cluster.settle()
        assert orders.done["a"] == [b"later", b"bad"]

    orders.play(scenario)


@pytest.mark.parametrize(
    ("options", "payload", "key", "attempts"),
    [
        ({}, b"bad", None, 4),
        ({}, b"invalid", "a", 1),
        ({"max_attempts": 2}, b"bad", "a", 2),
        ({"on_failure": "dead_letter"}, b"bad", "a", 4),
    ],
    ids=str,
)
def test_other_failures_become_dead_letters(
    options: dict[str, Any], payload: bytes, key: str | None, attempts: int
) -> None:
    """The fake cluster agrees."""
    orders = Orders(**options)

    async def scenario(cluster: Cluster, client: Any) -> None:
        revision = await client.publish("orders", payload, key=key)
        assert (await client.wait_handled("h", revision)).state == "dead_letter"
        assert not await client.hooks.give_up("h", revision)

    orders.play(scenario)
    assert orders.attempts[payload] == attempts
    with FakeCluster() as fake:
        fake.run_hooks(orders.handle)
        fake.client.publish("orders", payload, key=key)
        fake.advance("1m", raise_errors=False)
        assert (len(fake.dead_letters("h")), orders.attempts[payload]) == (1, 2 * attempts)


def test_a_users_test_fails_with_the_error() -> None:
    """The fake cluster holds the key too."""
    orders = Orders()

    async def scenario(cluster: Cluster, client: Any) -> None:
        await client.publish("orders", b"bad", key="a")
        with pytest.raises(AssertionError, match="the database is down"):
            await cluster.settle()

    orders.play(scenario)
    with FakeCluster() as fake:
        fake.run_hooks(orders.handle)
        for payload in (b"bad", b"later"):
            fake.client.publish("orders", payload, key="a")
        with pytest.raises(ConnectionError):
            fake.run_hooks(orders.handle)
        fake.advance("1h", raise_errors=False)
        assert (fake.dead_letters("h"), orders.done) == ({}, {})
        orders.bad.clear()
        fake.advance("10m")
        assert orders.done == {"a": [b"bad", b"later"]}


@pytest.mark.costly
def test_shelved_keys_keep_their_order_and_their_events(monkeypatch: pytest.MonkeyPatch) -> None:
    """More keys are held than the buffer has room for, through folds, a crash and a give-up."""
    monkeypatch.setattr(folding, "_MANY_EXCEPTIONS", 100)
    orders, random = Orders(partitions=2), Random(0)
    sent: defaultdict[str | None, list[bytes]] = defaultdict(list)

    async def send(client: Any, keys: list[str]) -> list[bytes]:
        payloads = [f"{key} {len(sent[key])}".encode() for key in keys]
        for key, payload in zip(keys, payloads, strict=True):
            sent[key].append(payload)
        for first in range(0, len(keys), 500):
            pairs = zip(keys[first : first + 500], payloads[first:], strict=False)
            await client.batch([publish("orders", payload, key=key) for key, payload in pairs])
        return payloads

    async def scenario(cluster: Cluster, client: Any) -> None:
        held = [f"held{number}" for number in range(2_400)]
        orders.bad = {f"{key} 0".encode() for key in held}
        await send(client, held)
        for round_ in range(4):
            healthy = await send(client, [f"healthy{number}" for number in range(1_200)])
            await send(client, random.sample(held, 50))
            await cluster.eventually(lambda: all(map(orders.attempts.get, healthy)))  # noqa: B023
            (machine,) = cluster._run.machines.values()
            work = machine.node.hooks.runtime.service.lane_of("h").work
            assert sum(each.unfinished for each in work.partitions.values()) < 2_048
            if round_ == 2:
                await cluster.sleep(1)
                assert work.moves_marks
                cluster.crash(*cluster.names)
                cluster.restart(*cluster.names)
                await cluster.sleep(15)
        shelf = next(iter(work.partitions.values())).shelf
        name, shelved = next(iter(shelf.keys.items()))
        assert await client.hooks.give_up("h", shelved.revisions[0])
        await cluster.eventually(lambda: cluster.dead_letters("h"))
        del sent[name][0]
        orders.bad.clear()
        await client.hooks.retry("h")
        await cluster.settle()

    orders.play(scenario, idle=63)
    assert orders.done == {key: payloads for key, payloads in sent.items() if payloads}
