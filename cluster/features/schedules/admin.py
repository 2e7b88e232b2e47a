"""Serve the requests that add, resume, run and list schedules.

A schedule applies its effects at each *slot*, which is a time that its cron expression or interval
selects. Computing slots needs time zone data, which may differ between nodes, so apply cannot do
it. The node that gets the request computes them, and proposes them as arguments. Regular firings
come from the leader's timers, and not from here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgpack

from cluster.core.server.context import ReadContext
from cluster.core.server.listings import page_size
from cluster.core.server.node import ServedNode
from cluster.core.server.reads import catch_up
from cluster.features.vetoes.gate import VetoGate
from cluster.features.vetoes.proposed_changes import RequestNotApplied, effects_of
from hooks.limits import FIRED_DEFINITIONS_BYTES_MAX, FIRINGS_MAX
from hooks.schedules import state as schedule_state
from hooks.schedules.cron_syntax import step_warning
from hooks.schedules.definitions import has_same_timing, is_identical, with_marks
from hooks.schedules.firing import MISSED, next_times, resumption
from hooks.schedules.timing import Timing, from_stored, parse, upcoming
from tremula.errors import DefiniteError, Malformed, Rejected, partly_applied_if

if TYPE_CHECKING:
    from cluster.core.node.node import Node

OPTIONS: Final = ("missed", "times", "pause_after")
NEXT_DEFAULT: Final = 5
NEXT_MAX: Final = 1_000
SLOTS_PER_STEP: Final = 20  # `schedule.next` can be cancelled between two steps


async def add(
    node: Node,
    principal: str,
    name: str,
    timing: dict[str, Any],
    effects: object,
    options: dict[str, Any] | None,
) -> object:
    """Serve `schedule.add`, and return whether the schedule is new.

    This computes the first slot, lets the veto rules check the effects, and proposes the
    definition.
    """
    parsed, now_ms = _parse_timing(timing, name), _now_ms(node)
    if starts_now := parsed.every_ms is not None and not parsed.from_ms:
        parsed = _parse_timing({**timing, "from_ms": now_ms}, name)
    given = {key: value for key, value in (options or {}).items() if value is not None}
    if unknown := [key for key in given if key not in OPTIONS]:
        raise Malformed(f"{unknown[0]}: the options are {', '.join(OPTIONS)}")
    if given.get("missed", MISSED[0]) not in MISSED:
        raise Malformed(f"missed: one of {', '.join(MISSED)}")
    # [the next slot, when it is due, its local time]. The slot is None if there is no further one.
    times = next_times(name, parsed, now_ms)
    definition = {"timing": parsed.to_wire(), "effects": effects, **given}
    if times[0] is None:
        await catch_up(node)  # another node may just have added it
        known = schedule_state.find(node.machine.connection, name)
        if known is not None and is_identical(
            with_marks(known.definition),
            with_marks(definition),
            False,
        ):
            return False  # it was added before its time
        if known is None or not _keeps_slot(node, known, definition):
            raise Malformed("the time is in the past: it would never fire")
    try:
        items = list(effects_of(effects, node.machine))
    except RequestNotApplied:
        raise Malformed("effects: there is no such request") from None
    except TypeError, ValueError, LookupError:
        raise Malformed("effects: expected a list of [name, arguments]") from None
    await node.components[VetoGate].evaluate_action(items, principal)
    if warning := step_warning(parsed.cron):
        node.log.warning("a schedule has a misleading step", schedule=name, reason=warning)
    arguments = [name, definition, *times, starts_now]
    return await node.client.submit_as(principal, "schedule.define", arguments)


def _keeps_slot(node: Node, known: schedule_state.ScheduleRow, new: dict[str, Any]) -> bool:
    """Return whether a changed schedule will still fire its last slot, after the jitter."""
    is_kept = schedule_state.kept_slot(node.machine.connection, known.name) is not None
    return is_kept and has_same_timing(known.definition, new)


async def resume(node: Node, principal: str, name: str) -> object:
    """`schedule.resume [name]` -> whether it was paused."""
    await catch_up(node)  # another node may just have paused it
    known, now_ms = _require_schedule(node, name), _now_ms(node)
    kept_ms = schedule_state.kept_slot(node.machine.connection, name) if known.is_paused else None
    skipped, times = resumption(name, _stored_timing(known), kept_ms, now_ms)
    arguments = [name, *times, known.digest]  # it fails if the effects are replaced before it
    if skipped:  # so there is a kept slot, and the entry version has this argument
        arguments.append(skipped)
    return await node.client.submit_as(principal, "schedule.restart", arguments)


async def coming(node: Node, name: str, number: int | None) -> list[int]:
    """`schedule.next [name, number]` -> the next slots, by this node's time zone data."""
    await catch_up(node)  # another node may just have added it
    known = _require_schedule(node, name)
    if known.slot_ms is None:
        return []
    number = min(number or NEXT_DEFAULT, NEXT_MAX)
    if (times := known.definition.get("times")) is not None:
        number = min(number, times - known.fired)
        if number <= 0:  # it was resumed after its last firing
            return []
    timing = _stored_timing(known)
    # `shown_ms` is the slot's local time in the schedule's zone.
    slots, shown_ms = [known.slot_ms], known.shown_ms
    while len(slots) < number:  # rare slots, such as every 29 February, take a while to find
        wanted = min(number - len(slots), SLOTS_PER_STEP)
        more = await node.blocking(upcoming, timing, slots[-1], wanted, shown_ms)
        slots += more
        shown_ms = None
        if len(more) < wanted:
            break
    return slots


async def run(
    node: Node, principal: str, name: str, from_ms: int | None, to_ms: int | None
) -> object:
    """`schedule.run [name, from_ms, to_ms]` -> how often the effects were applied.

    It runs once now, or for each slot from `from_ms` up to but excluding `to_ms`.
    """
    known, now_ms = _require_schedule(node, name), _now_ms(node)
    slots_ms = [now_ms]
    if from_ms is not None:
        timing = _stored_timing(known)
        end_ms = min(to_ms or now_ms, now_ms)
        slots_ms = upcoming(timing, max(0, from_ms - 1), FIRINGS_MAX + 1, before_ms=end_ms)
        if len(slots_ms) > FIRINGS_MAX:
            raise Malformed(f"more than {FIRINGS_MAX} slots: use a shorter period")
    batch_size = max(1, FIRED_DEFINITIONS_BYTES_MAX // len(msgpack.packb(known.definition)))
    done, refusal = 0, None
    for batch in (slots_ms[at : at + batch_size] for at in range(0, len(slots_ms), batch_size)):
        arguments = [name, batch, known.digest]
        try:
            done += await node.client.submit_as(principal, "schedule.act", arguments)
        except Rejected as error:
            refusal = error
        except DefiniteError:
            with partly_applied_if(done > 0):
                raise
    if refusal is not None and not done:  # after a run, an error would say that nothing happened
        raise refusal
    return done


def _parse_timing(timing: dict[str, Any], name: str) -> Timing:
    try:
        return parse(timing, name)
    except ValueError as problem:
        raise Malformed(str(problem)) from None


def _stored_timing(schedule: schedule_state.ScheduleRow) -> Timing:
    try:
        return from_stored(schedule.definition)
    except ValueError as problem:
        raise Malformed(str(problem)) from None


def _require_schedule(node: ServedNode, name: str) -> schedule_state.ScheduleRow:
    known = schedule_state.find(node.machine.connection, name)
    if known is None:
        raise Rejected.of(schedule_state.unknown(name))
    return known


def _now_ms(node: Node) -> int:
    """Return the current time. The cluster's clock only advances with new entries."""
    return max(node.machine.wall_ms, node.wall_ms())


def page(
    context: ReadContext, after: str | None, limit: int | None, search: str | None
) -> list[dict[str, Any]]:
    """`schedule.list` -> maps, by name."""
    found = schedule_state.page(
        context.machine.connection, after or "", page_size(limit), search or ""
    )
    return [schedule._asdict() for schedule in found]


def show(context: ReadContext, name: str) -> dict[str, Any]:
    """`schedule.show` -> a map, with the nodes whose files have it, or its function."""
    connection = context.machine.connection
    found = _require_schedule(context.node, name)
    return {
        **found._asdict(),
        "files": list(schedule_state.in_files(connection, name)),
        "function": schedule_state.declaring_job(connection, name),
    }
