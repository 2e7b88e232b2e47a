"""When a member steps aside, and when it returns."""

from hooks.execution.membership.availability import Availability
from pubsub.group_state.handovers import Status


def statuses(timeline: str) -> str:
    """Each character is half a second, in which it is blocked, silent or well."""
    availability, status, found = Availability(), Status.SERVING, ""
    for step, state in enumerate(timeline):
        availability.record(500 * step, is_stalled=state != ".", is_silent=state == "s")
        status = availability.status(status, 500 * step, is_needed=False)
        found += ".AF"[status]
    return found


def test_a_member_whose_hook_always_blocks_briefly_is_merely_busy() -> None:
    """It steps aside again only for a longer stall, and returns when that ends."""
    assert statuses("bb.bb.bb.bbbbbb.") == ".F..A........FF."


def test_a_member_that_keeps_falling_silent_returns_later_each_time() -> None:
    """It always steps aside equally soon."""
    assert statuses("ss.ss.ss..ss....") == ".F..A..AA..AAAA."
