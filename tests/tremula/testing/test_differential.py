"""Generated programs give the same results in `FakeCluster` and on a node.

A payload is a list of operations, which the hooks interpret. The node runs on virtual time. Delays
are hours long, so that the node's own latency does not change their order.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import pytest
import trio

import tremula
from tremula import (
    Change,
    Decline,
    DefiniteError,
    GiveUp,
    HookContext,
    HookGroup,
    Index,
    WithEffects,
    compare,
    hook,
)
from tremula.testing import Cluster, FakeCluster, SimulatedCluster

STEPS = 40
INDEXES = [Index("number", lambda record: record["number"], unique=True)]
group = HookGroup("group", loop="trio", max_attempts=2, backoff="10ms")


@group.hook("run.now")
async def run(context: HookContext, program: list[Any]) -> WithEffects[list[Any]]:
    seen, effects = [], []
    for name, key, number, delay, inner in program:
        result = await operate(context, name, key, number, delay, inner)
        (effects if isinstance(result, tremula.Effect) else seen).append(result)
    report = tremula.publish("seen", [context.topic, context.attempt, seen])
    return WithEffects(seen, [*effects, report])


@group.hook("run.later")
async def run_later(context: HookContext, program: list[Any]) -> WithEffects[list[Any]]:
    return await run(context, program)


@hook("count.down", loop="trio")
async def count_down(context: HookContext, number: int) -> None:
    if number:
        await context.client.publish("count.down", number - 1, key=context.key)


@hook("count.up")
def count_up(context: HookContext, number: int) -> tremula.Effect:
    return tremula.publish("count.up", number + 1, key=context.key)


async def clear(context: HookContext) -> None:
    if await context.store.get("total") is not None:
        context.store.delete("total")
        context.continue_reset()


@hook(keys="k/", on_reset=clear, loop="trio")
def total(context: HookContext, change: Change[int]) -> tremula.Effect:
    context.store.increment("total", (change.new or 0) - (change.old or 0))
    return tremula.publish("changed", [change.reason, change.old, change.new], key=change.key)


HOOKS = {"group": run, "count_down": count_down, "count_up": count_up, "total": total}


def operations(context: Any, key: str, number: int, delay: str, inner: Any) -> dict[str, Any]:
    later = partial(tremula.publish_later, payload=inner, key="order", delay=delay)

    def records() -> Any:
        return context.store.collection("records", INDEXES)

    async def look_up() -> int:
        return len(await records().lookup("number", number))

    return {
        "get": lambda: context.store.get(key),
        "range": lambda: context.store.range(key, "l", limit=number),
        "count": lambda: context.store.count(prefix="k/"),
        "put": lambda: context.store.put(key, number),
        "put with a TTL": lambda: context.store.put(key, number, ttl=delay),
        "keep the TTL": lambda: context.store.put(key, number, ttl=delay, keep_ttl=True),
        "increment": lambda: context.store.increment(key, number, ttl=delay),
        "delete": lambda: context.store.delete(key),
        "create": lambda: tremula.put(key, number, expected_revision=0),
        "record": lambda: records().put(key, {"number": number}),
        "look up": look_up,
        "publish later": lambda: later("run.later"),
        "set a timer": lambda: later("run.later", name=key),
        "set another": lambda: later("run.later" if number > 1 else "unhandled", name="k/a"),
        "cancel": lambda: tremula.cancel_timer(key, key="order"),
        "respond": lambda: tremula.respond(context.event, number),
        "raise": lambda: [Decline("no", key), GiveUp("no"), OSError("no")][number - 1],
        "raise once": lambda: OSError("no") if context.attempt == 1 else None,
    }


async def operate(context: HookContext, name: str, *arguments: Any) -> Any:
    result = operations(context, *arguments)[name]()
    if isinstance(result, Exception):
        raise result
    return await result if isinstance(result, Awaitable) else result


def arguments_of(random: Random, depth: int = 2) -> list[Any]:
    """Return a key, a number, a delay and a program."""
    names = random.choices(list(operations(None, "", 0, "", [])), k=2 * depth)
    program = [[name, *arguments_of(random, depth - 1)] for name in names]
    delay = f"{random.randrange(600, 30_000)}m"
    return [f"k/{random.choice('abc')}", random.randint(1, 3), delay, program]


def requests(client: Any, random: Random) -> dict[str, Callable[[], Awaitable[Any]]]:
    key, number, delay, program = arguments_of(random)
    condition = compare(key, "version", random.choice("<=>"), number)
    repeatable = [["increment", "k/a", number % 2, "9000m", []], ["get", "k/a", 0, "", []]]

    async def without_id(request: Awaitable[Any]) -> None:
        await request

    async def ask() -> Any:
        reply = await client.emit_and_wait("run.now", program, key="order", timeout="1s")
        return reply and reply.payload

    async def decide() -> Any:
        return (await client.txn([condition], [tremula.delete(key)], [tremula.put(key, 7)]))[0]

    return {
        "call": lambda: client.call(run, program, key="order"),
        "call by name": lambda: client.call("group", program, key="order", topic="run.later"),
        "call again": lambda: client.call(run, repeatable, key="order", idempotency_key="once"),
        "call wrongly": lambda: client.call(random.choice([*HOOKS, "unknown"]), "text"),
        "publish": lambda: without_id(client.publish("run.now", program, key="order")),
        "delay": lambda: without_id(client.publish_later("run.now", program, delay=delay)),
        "loop": lambda: without_id(client.publish(f"count.{random.choice(['up', 'down'])}", 18)),
        "resync": lambda: client.hooks.resync("total" if number > 1 else "group"),
        "ask": ask,
        "decide": decide,
        "record": lambda: without_id(
            client.collection("records", INDEXES).put(key, {"number": number})
        ),
    }


async def observe(seed: int, cluster: Any, client: Any, advance: Any) -> list[Any]:
    """Return the result of each step, and what can be read after it."""
    random = Random(seed)
    history = []
    read_until = 0
    for _ in range(STEPS):
        name, request = random.choice(list(requests(client, random).items()))
        try:
            result = await request()
        except Decline as refusal:
            result = [refusal.reason, refusal.details]
        except DefiniteError as error:
            result = [type(error), error.code]
        await advance(f"{random.choice([31, 97, 4_001, 15_013])}m")
        events = defaultdict(list)
        for event in cluster.events():
            if event.revision > read_until and not event.is_system:
                events[event.topic, event.key].append((event.payload, event.hops))
                read_until = event.revision
        keys = [
            (each.key, each.value, each.version, each.expires_ms is None)
            async for each in client.every_key()
        ]
        timers = [each[1:4] for each in (await client.timers("group")).timers]
        dead = [len(cluster.dead_letters(handler)) for handler in HOOKS]
        progress = (await client.hooks.info("total"))["key_progress"]
        count = await client.count("k/b")
        history.append([name, result, dict(events), keys, timers, dead, progress, count])
    return history


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_the_fake_agrees_with_a_node(fake_cluster: FakeCluster, seed: int) -> None:
    """They have the same results, errors, events, hops, keys, timers and dead letters."""
    expected = []

    async def on_a_node(cluster: Cluster) -> None:
        async with cluster.client() as client:
            expected.extend(await observe(seed, cluster, client, cluster.advance))

    async def in_the_fake() -> list[Any]:
        await fake_cluster.run_hooks_async(*HOOKS.values())
        advance = partial(fake_cluster.advance_async, raise_errors=False)
        async with tremula.open_trio_client() as client:
            return await observe(seed, fake_cluster, client, advance)

    SimulatedCluster(seed).run(on_a_node, nodes=1, hooks=list(HOOKS.values()))
    for step, (of_node, of_fake) in enumerate(zip(expected, trio.run(in_the_fake), strict=True)):
        assert of_node == of_fake, f"step {step}"
