"""Declaring a `HookGroup`, and running the guide's group in the simulator and in processes."""

import importlib
import re
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from hooks.configuration.config import with_registered
from hooks.configuration.sections import HooksConfig
from simulation.testing import Cluster, SimulatedCluster
from tests.harness.cli_node import run, running_node
from tests.harness.paths import ROOT
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import Effect, HookContext, HookGroup, open_client, publish, publish_later
from tremula.runtime.api.marks import address_of
from tremula.runtime.loading.registry import Registry

GUIDE = (ROOT / "docs/guides/hook-groups.md").read_text()
ACCOUNTS = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)[0]
TOPICS = ("deposits.made", "withdrawals.ordered")
MIXED = """
import asyncio, trio
from tremula import HookGroup, put

mixed = HookGroup(__name__, timeout="30s")
calls = []

@mixed.hook("step.sync")
def in_thread(context):
    calls.append("sync")

@mixed.hook("step.trio", loop="trio")
async def on_trio(context):
    trio.current_time()
    calls.append("trio")

@mixed.hook("step.asyncio", loop="asyncio")
async def on_asyncio(context):
    asyncio.get_running_loop()
    calls.append("asyncio")

@mixed.hook("end.*")
@mixed.hook("finish")
def report(context):
    return put(__name__, " ".join(calls))
"""
SEPARATE = """
from tremula import hook

@hook("deposits.made")
def deposit(context, cents: int):
    context.store.increment(f"balances/{context.key}", cents)

@hook("withdrawals.ordered")
def withdraw(context):
    context.store.get(f"balances/{context.key}")
"""


def pairs(count: int) -> list[Effect]:
    return [publish(topic, 5, key=str(n % 3)) for n in range(count) for topic in TOPICS]


@pytest.mark.parametrize(
    ("patterns", "options", "message"),
    [
        (["a.*", "*.b"], {}, "overlap"),
        (["a", "a"], {}, "overlap"),
        (["a b"], {}, "no whitespace"),
        (["hook.kv.*"], {}, 'did you mean "hooks.kv.*"'),
        ([str(n) for n in range(65)], {}, "the limit is 64"),
        (["a"], {"debounce": "1s"}, "does not apply to a group"),
        (["a"], {"batch_max": 2}, "does not apply to a group"),
        (["a"], {"keys": "a/"}, "does not apply to a group"),
        (["a"], {"execution_mode": "job"}, "does not apply to a group"),
        (["a"], {"renamed_from": ["x", "g"]}, "not the handler's own"),
        (["a"], {"timeuot": 1}, "no such option"),
    ],
)
def test_an_unclear_group_is_refused(
    patterns: list[str], options: dict[str, Any], message: str
) -> None:
    """None of its functions runs."""
    group = HookGroup("g", **options)
    functions = [group.hook(pattern)(lambda context: None) for pattern in patterns]
    registry = Registry()
    registry.add(functions[0])
    handlers, problems = with_registered(HooksConfig(), registry.found)
    assert not handlers
    assert message in "".join(map(str, problems))


wrapped = HookGroup("wrapped")


@lambda function: wraps(function)(lambda context: "outer")
@wrapped.hook("a")
def inner(context: HookContext) -> None: ...


def test_a_function_keeps_its_outer_decorators_and_its_address() -> None:
    """That is so with `@hook` too."""
    registry = Registry()
    registry.add(inner)
    assert list(registry.functions.values()) == [inner]
    assert address_of(inner) == ("wrapped", "a")


def test_another_module_cannot_add_a_function() -> None:
    """The group could load without it."""
    with pytest.raises(TypeError, match="in its own module"):
        exec("wrapped.hook('b')", {"wrapped": wrapped})


@pytest.mark.slow
def test_no_withdrawal_overtakes_its_deposit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the example of the guide."""
    (tmp_path / "guide_accounts.py").write_text(ACCOUNTS)
    monkeypatch.syspath_prepend(tmp_path)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            for revision in await client.publish_all(pairs(40)):
                assert (await client.wait_handled("accounts", revision)).state == "done"
            entry = await client.get("balances/0")
        assert entry is not None
        assert entry.value == b"0"

    SimulatedCluster(1).run(scenario, hooks=[importlib.import_module("guide_accounts")])


@pytest.mark.slow
def test_calls_and_timers_reach_their_functions() -> None:
    """A call waits for the earlier events of its key."""
    accounts = HookGroup("accounts")

    @accounts.hook("deposits.made")
    def deposit(context: HookContext, cents: int) -> Effect:
        context.store.increment("balance", cents)
        return publish_later("accounts.idle", b"", key=context.key, delay="1s", name="idle")

    @accounts.hook("accounts.idle")
    def charge_fee(context: HookContext) -> None:
        context.store.increment("balance", -1)

    @accounts.hook("balances.read")
    def balance(context: HookContext, _: str) -> int:
        return context.store.get("balance", int) or 0

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.publish_all([publish("deposits.made", 5, key="a")] * 2)
            assert await client.call(balance, "", key="a") == 10
            await cluster.sleep(3)
            assert await client.call(balance, "", key="a") == 9

    SimulatedCluster(1).run(scenario, hooks=[deposit], nodes=1)


@pytest.mark.slow
def test_groups_and_separate_hooks_in_processes(tmp_path: Path) -> None:
    """A series passes between loops and threads. Hooks that overtake each other are named once."""
    for name, source in (("node", MIXED), ("team", MIXED), ("bank", SEPARATE)):
        (tmp_path / f"{name}.py").write_text(source)
    kinds = ["trio"] * 200 + ["sync", "asyncio", "trio", "asyncio", "sync", "trio"] * 30
    with (
        running_node(tmp_path, '[hooks]\nmodules = ["node"]\n') as address,
        WorkerProcess(address, tmp_path, *SUPERVISED, "team", "bank") as worker,
        open_client(address) as client,
    ):
        worker.wait_for(HOOKS_READY)
        client.publish_all([publish(f"step.{kind}", "", key="k") for kind in kinds])
        last = client.publish("finish", "", key="k")
        for name in ("node", "team"):
            assert client.wait_handled(name, last, timeout="90s").state == "done"
            entry = client.get(name)
            assert entry is not None
            assert entry.value.decode().split() == kinds
            history = client.hooks.history(name)["attempts"]
            assert [each["function"] for each in history[:3]] == ["report", "on_trio", "in_thread"]
        for command in (
            "info node",
            "history team",
            f"explain {last}",
            f"test node --run --against {last}..",
        ):
            shown = run("hook", *command.split(), environment={"TREMULA_ENDPOINTS": address})
            assert re.search(r"(?is)function.*(report|on_trio)", shown.out), shown

        client.hooks.disable("deposit")
        revisions = client.publish_all(pairs(3))
        for revision in revisions[1::2]:
            client.wait_handled("withdraw", revision, timeout="90s")
        client.hooks.enable("deposit")
        for revision in revisions[::2]:
            client.wait_handled("deposit", revision, timeout="90s")
        worker.stop()
        assert worker.log.count('the hooks "withdraw" and "deposit" read and wrote') == 1
