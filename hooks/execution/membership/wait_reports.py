"""Tell the cluster why the keys of this member's handlers wait long.

One log entry carries the changes of all handlers. Nothing is sent while nothing changes.

- A regular check runs every `CHECK_MS`, and sends new reasons.
- Once a minute, starting with the first, a regular check also sends new counts.
- Before the first, a new member makes early checks, because its predecessor's reports are gone.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import count, islice
from typing import Final

import trio

from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerType
from hooks.execution.membership.lane import Lane
from hooks.execution.membership.lanes import Lanes
from hooks.execution.work.folding import request_lagging
from hooks.execution.work.long_waits import LONG_MS, summarize
from hooks.ports import ClusterPort, Unavailable
from hooks.replicated import long_waits
from hooks.replicated.long_waits import Wait
from pubsub.log import revision_at_or_after
from tremula.jobs.backoff import STUCK

CHECK_MS: Final = 5_000
_CHECKS_PER_REFRESH: Final = 12  # of the counts
_EARLY_CHECKS: Final = 4
_EARLY_CHECK_MS: Final = 1_000


async def report_waits(
    port: ClusterPort, member: str, lanes: Lanes, runners: Mapping[HandlerType, Runner]
) -> None:
    """Keep `Lane.long_waits`, and the cluster's copy of it, up to date until cancelled."""
    revisions = deque[int](maxlen=1 + LONG_MS // CHECK_MS)  # of the log, at the last regular checks

    async def check(*, with_counts: bool) -> None:
        checked = list(lanes.by_name.values())
        await _update(port, checked, runners, revisions)
        if checked:
            await _send(port, member, checked, with_counts=with_counts)

    await trio.sleep(_EARLY_CHECK_MS / 1000)
    for _ in range(_EARLY_CHECKS):
        await check(with_counts=False)
        await trio.sleep(_EARLY_CHECK_MS / 1000)
    for number in count():
        revisions.append(port.revision)
        await check(with_counts=number % _CHECKS_PER_REFRESH == 0)
        await trio.sleep(CHECK_MS / 1000)


async def _update(
    port: ClusterPort,
    lanes: Sequence[Lane],
    runners: Mapping[HandlerType, Runner],
    revisions: deque[int],
) -> None:
    """Set `long_waits` in each lane."""
    for lane in lanes:
        pause = _pause_of(port, lane)
        if not lane.work.has_events:
            lane.long_waits = pause
            continue
        runner = runners.get(lane.definition.type)
        awaits_shutdown = runner is not None and runner.awaits_shutdown(lane.definition)
        old_revision = _old_revision(port, revisions)
        lane.long_waits = pause + summarize(
            lane.work, port.monotonic_ms(), old_revision, awaits_shutdown=awaits_shutdown
        )
        if any(each.reason == STUCK for each in lane.long_waits):
            request_lagging(lane.work)  # or the log's cap keeps all that its filter excludes
        await trio.lowlevel.checkpoint()


def _pause_of(port: ClusterPort, lane: Lane) -> list[Wait]:
    """Return the report of a pause that outlasts the next check, if there is one."""
    shaping, now_ms = lane.work.scheduler.shaping, port.monotonic_ms()
    pause = None if shaping is None else shaping.pause(now_ms + CHECK_MS)
    if pause is None:
        return []
    cause, due_ms = pause
    until_ms = port.wall_ms() + due_ms - now_ms
    for known in lane.long_waits:  # the clocks drift apart, which must not cause a new report
        if known.until_ms is not None and abs(known.until_ms - until_ms) < CHECK_MS:
            until_ms = known.until_ms
    return [Wait(cause, 0, None, until_ms)]


def _old_revision(port: ClusterPort, revisions: deque[int]) -> int:
    """Return the end of the log `LONG_MS` ago. Only a new member must trust its clock for that."""
    if len(revisions) == revisions.maxlen:
        return revisions[0]
    return revision_at_or_after(port.connection, port.wall_ms() - LONG_MS) - 1


async def _send(
    port: ClusterPort, member: str, lanes: Sequence[Lane], *, with_counts: bool
) -> None:
    stored = long_waits.of_member(port.connection, member)
    changed = {}
    for lane in lanes:
        waits, before = lane.long_waits, stored.get(lane.placement.group, [])
        if waits != before and (with_counts or _outline(waits) != _outline(before)):
            changed[lane.placement.group] = [each.to_wire() for each in waits]
    if reports := dict(islice(changed.items(), long_waits.GROUPS_MAX)):
        with suppress(Unavailable):  # the next check finds them again
            await port.submit(long_waits.OPERATION, [member, reports])


def _outline(waits: Sequence[Wait]) -> list[tuple[str, int, int | None]]:
    """Return the reasons, each with the order of magnitude of its keys, and its end."""
    return [(each.reason, len(str(each.keys)), each.until_ms) for each in waits]
