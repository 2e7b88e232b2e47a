"""No timer lies between an event and a result that a client or another handler waits for."""

import sys
from collections.abc import Awaitable, Callable

import pytest

from simulation.node.machine import Machine
from simulation.testing import Cluster, SimulatedCluster
from tremula import GiveUp, HookContext, hook, publish, respond
from tremula.client import TrioClient
from tremula.effects import Effect

PROMPT_S = 1.0  # of virtual time, on the simulator's slow links


@pytest.fixture(autouse=True)
def long_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The last table of a simulated node's configuration is `[limits.hooks]`."""
    config_text = Machine._config_text
    setting = "checkpoint = '4s'\n"
    monkeypatch.setattr(Machine, "_config_text", lambda machine: config_text(machine) + setting)


@hook("call")
async def reply(context: HookContext) -> Effect:
    return respond(context.event, b"pong")


@hook("chain")
async def forward(context: HookContext) -> Effect:
    return publish("last", b"", key=context.key)


@hook("last")
async def write(context: HookContext) -> None:
    context.store.put(f"done/{context.key}", b"1")


@hook("quiet")
async def quiet(context: HookContext) -> None:
    pass


@hook("everywhere", scope="node")
async def everywhere(context: HookContext) -> None:
    pass


@hook(keys="source/")
async def mirror(context: HookContext) -> None:
    pass


@hook("ordered", scope="leader")
async def first(context: HookContext) -> None:
    pass


@hook("ordered", after="first")
async def second(context: HookContext) -> Effect:
    return respond(context.event, b"pong")


@hook("bad")
async def refuse(context: HookContext) -> None:
    raise GiveUp("never")


async def get_reply(client: TrioClient, key: str) -> None:
    assert await client.emit_and_wait("call", b"", key=key)


async def get_reply_after_another_hook(client: TrioClient, key: str) -> None:
    assert await client.emit_and_wait("ordered", b"", key=key)


async def see_the_end_of_a_chain(client: TrioClient, key: str) -> None:
    await client.publish("chain", b"", key=key)
    while await client.get(f"done/{key}") is None:
        continue


async def see_a_dead_letter(client: TrioClient, key: str) -> None:
    before = (await client.group("hook.refuse").describe())["dead"]
    await client.publish("bad", b"", key=key)
    while (await client.group("hook.refuse").describe())["dead"] == before:
        continue


async def wait_without_effects(client: TrioClient, key: str) -> None:
    await client.wait_handled("quiet", await client.publish("quiet", b"", key=key))


async def wait_for_all_nodes(client: TrioClient, key: str) -> None:
    await client.wait_handled("everywhere", await client.publish("everywhere", b"", key=key))


async def wait_for_a_hook_on_keys(client: TrioClient, key: str) -> None:
    await client.wait_handled("mirror", await client.put(f"source/{key}", b"1"))


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize(
    "path",
    [
        get_reply,
        get_reply_after_another_hook,
        see_the_end_of_a_chain,
        see_a_dead_letter,
        wait_without_effects,
        wait_for_all_nodes,
        wait_for_a_hook_on_keys,
    ],
)
def test_a_result_waits_for_no_timer(path: Callable[[TrioClient, str], Awaitable[None]]) -> None:
    """Whichever node owns the key."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(2)
        async with cluster.client() as client:
            for number in range(6):
                began = cluster.now
                await path(client, f"k{number}")
                assert cluster.now - began < PROMPT_S

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])
