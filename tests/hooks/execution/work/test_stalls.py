"""A handler whose snoozed events fill its buffer says so."""

import pytest
import trio
from trio.testing import MockClock

from hooks.control.in_flight import in_flight_state
from hooks.execution.work.stalls import STALLED
from hooks.limits import SNOOZED_EVENT_BYTES
from tests.harness.waiting import until
from tests.hooks.fleet import running_fleet
from tests.hooks.workbench import write_event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.api.exceptions import Snooze


@pytest.mark.parametrize("keys", [1, 40], ids=["one key", "many keys"])
async def test_a_stall_is_reported_while_it_lasts(keys: int, clock: MockClock) -> None:
    """It is a problem of the handler, and the reason why an event is unread."""
    is_ready = trio.Event()

    async def body(context: HookContext) -> None:
        if not is_ready.is_set():
            raise Snooze("10s")

    limits = {"handler_events_max": 16, "partition_events_max": 4, "read_events_max": 8}
    limits["buffered_bytes_max"] = 16 * SNOOZED_EVENT_BYTES
    async with running_fleet(**limits) as fleet:
        fleet.add_handler("h", body)
        (node,) = await fleet.start("a")
        for number in range(200):
            fleet.cluster.put(f"k{number % keys}")
        unread = to_delivery(write_event(fleet.cluster.put("k0"), "k0"))
        await until(lambda: node.service.problems == {"h": STALLED})
        state = in_flight_state(node.service.works[0], unread, 0)
        assert state is not None
        assert state.because == STALLED
        is_ready.set()
        await fleet.until_done("h")
        await until(lambda: not node.service.problems)
