"""Large events that wait stop no other key, and keep a bounded amount of memory."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

import tremula
from hooks.execution.work.handler_work import HandlerWork
from hooks.limits import HookLimits
from tests.harness.waiting import until
from tests.hooks.deploys.declaring import declare, start
from tests.hooks.fleet import Fleet, running_fleet
from tremula import HookContext, Snooze
from tremula.events.addressing import CALLED
from tremula.testing import Cluster, SimulatedCluster

BUFFER_BYTES = 100_000


class Hook:
    """Lets the keys wait that start with "late", and records the values that it handles."""

    def __init__(self, trouble: Exception) -> None:
        self.trouble: Exception | None = trouble
        self.handled: list[tuple[str | None, bytes]] = []
        self.batch_bytes: list[int] = []

    async def run(self, context: HookContext) -> None:
        if self.trouble and any(str(each.key).startswith("late") for each in context.events):
            raise self.trouble
        self.handled += [(each.key, each.value) for each in context.events]
        self.batch_bytes.append(sum(len(each.value) for each in context.events))


def write(fleet: Fleet, count: int, keys: int, size: int) -> list[tuple[str, bytes]]:
    written = [(f"late{n % keys}", str(n).encode().ljust(size)) for n in range(count)]
    for key, value in written:
        fleet.cluster.put(key, value)
    return written


def bytes_in_memory(work: HandlerWork) -> int:
    items = [item for each in work.partitions.values() for item in each.open.values()]
    return sum(item.size_bytes for item in items if item.delivery and item.delivery.event.data)


@pytest.mark.parametrize("trouble", [ValueError(), Snooze("1s")], ids=["retry", "snooze"])
@pytest.mark.parametrize(
    ("count", "keys", "size", "policy"),
    [
        (60, 60, 5_000, {}),
        (60, 1, 5_000, {}),
        (1, 1, 200_000, {}),
        (60, 2, 5_000, {"batch_max": 50}),
    ],
)
async def test_other_keys_continue(
    trouble: Exception, count: int, keys: int, size: int, policy: dict[str, Any], clock: MockClock
) -> None:
    """The waiting events are three times the buffer. Each gets its own payload in the end."""
    async with running_fleet(buffered_bytes_max=BUFFER_BYTES) as fleet:
        hook = Hook(trouble)
        declare(fleet, hook.run, partitions=1, on_failure="block", **policy)
        (node,) = await start(fleet, "a")
        written = write(fleet, count, keys, size)
        await trio.sleep(0.5)
        fleet.cluster.put("healthy", bytes(size))
        with trio.fail_after(0.3):
            await until(lambda: hook.handled)
        assert bytes_in_memory(node.service.works[0]) <= BUFFER_BYTES
        hook.trouble = None
        await fleet.until_done("h")
        assert sorted(hook.handled[1:], key=lambda each: each[0]) == sorted(
            written, key=lambda each: each[0]
        )
        assert max(hook.batch_bytes) <= BUFFER_BYTES // 4 + size


async def test_an_event_that_retention_removes_while_it_waits_is_reported(clock: MockClock) -> None:
    """Only the cap of the whole log can do that. The events in the buffer are still handled."""
    async with running_fleet(buffered_bytes_max=BUFFER_BYTES) as fleet:
        hook = Hook(Snooze("1s"))
        declare(fleet, hook.run, partitions=1, on_failure="block")
        await start(fleet, "a")
        write(fleet, 3, 1, 40_000)
        await trio.sleep(0.5)
        fleet.cluster.trim(fleet.cluster.put("healthy") - 1)
        await until(lambda: hook.handled)
        hook.trouble = None
        await fleet.until_done("h")
        assert len(hook.handled) == 3
        (lost,) = fleet.cluster.dead_letters("h")
        assert "retention has removed this event" in lost["error"]


async def test_the_newest_of_coalesced_events_keeps_its_payload(clock: MockClock) -> None:
    """It replaces one that was unloaded, and does not fit either."""
    async with running_fleet(buffered_bytes_max=BUFFER_BYTES) as fleet:
        hook = Hook(ValueError())
        hook.trouble = None
        declare(fleet, hook.run, partitions=1, debounce="1s")
        await start(fleet, "a")
        written = write(fleet, 12, 4, 60_000)
        await fleet.until_done("h")
        assert sorted(hook.handled) == sorted(written[-4:])


@pytest.mark.slow
def test_a_hook_on_the_events_of_calls_gets_those_and_not_the_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only its addressee gets the call that is inside such an event."""
    defaults = HookLimits.__init__.__kwdefaults__ | {"buffered_bytes_max": BUFFER_BYTES}
    monkeypatch.setattr(HookLimits.__init__, "__kwdefaults__", defaults)
    audited: list[str] = []

    @tremula.hook("work")
    async def work(context: HookContext) -> None:
        pass

    @tremula.hook(CALLED, backoff=["5s"])
    async def audit(context: HookContext) -> None:
        if context.attempt == 1:
            raise ConnectionError
        audited.append(context.topic)

    async def play(cluster: Cluster) -> None:
        await cluster.settle()
        async with cluster.client() as client:
            for n in range(20):
                await client.call("work", b"x" * 10_000, key=f"k{n}")
        await cluster.sleep(10)

    SimulatedCluster(1).run(play, hooks=[work, audit], nodes=1)
    assert audited == [CALLED] * 20
