"""Connect schedules to a node when it starts.

`PLUGIN` registers their permissions and metrics, and two operations that the leader proposes when
they are due. `schedule.install` creates the schedules that job functions declare, and
`schedule.fire` runs schedules. `_install` starts the task that proposes the schedules in this
node's configuration files, and wakes it after each reload.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import apsw

from cluster.core.machine.full_log import reader_of
from cluster.core.metrics.registry import Sampled
from cluster.core.node.metrics.backlogs import Sample
from cluster.core.node.metrics.groups import label_at
from cluster.core.node.node import Node, Stage
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import LeaderTimer
from cluster.features.schedules.file_sync import ScheduleFileSync
from cluster.features.schedules.permissions import RULES
from cluster.features.schedules.slot_refresh import SlotRefresh
from hooks import zone_data
from hooks.schedules import firing, periodic
from hooks.schedules import state as schedule_state
from pubsub import cap_sweep

_METRICS: Final = {
    "tremula_schedule_fired_total": Sampled(
        "Runs since the schedule was defined or changed.", ("schedule",), is_summed=True
    ),
    "tremula_schedule_skipped_total": Sampled(
        "Missed runs that were not caught up.", ("schedule",), is_summed=True
    ),
    "tremula_schedule_failures": Sampled(
        "Consecutive runs that were rejected or whose job is dead.", ("schedule",)
    ),
    "tremula_schedule_paused": Sampled("1 while the schedule is paused.", ("schedule",)),
    "tremula_schedule_overdue_seconds": Sampled(
        "How long the next run has been due; normally 0.", ("schedule",)
    ),
}


def _collect(connection: apsw.Connection, wall_ms: int, elapsed_ms: int) -> Iterator[Sample]:
    rows: Iterable[Any] = connection.execute(
        "SELECT name, fired, skipped, failures, is_paused, coalesce(due_ms, ?) FROM schedules"
        " ORDER BY name",
        (wall_ms,),
    )
    for position, (name, fired, skipped, failures, is_paused, due_ms) in enumerate(rows):
        labels = (label_at(position, name),)
        yield "tremula_schedule_fired_total", labels, fired
        yield "tremula_schedule_skipped_total", labels, skipped
        yield "tremula_schedule_failures", labels, failures
        yield "tremula_schedule_paused", labels, is_paused
        yield "tremula_schedule_overdue_seconds", labels, max(0, wall_ms - due_ms) / 1000


def _install(node: Node) -> None:
    hooks = node.hooks
    sync = ScheduleFileSync(node.replica, hooks.runtime, node.client, node.wall_ms, node.log)
    hooks.on_replaced.append(sync.recheck)
    hooks.reload.on_reloaded.append(sync.recheck)
    hooks.reload.definitions["schedule"] = lambda: {s.name: s for s in hooks.runtime.schedules}
    node.tasks[Stage.HOOKS].append(sync.run)
    node.timers.pollers.append(SlotRefresh())
    node.status_fields["time_zone_data"] = zone_data.version
    node.checks.append(sync.findings)


def _firings(connection: apsw.Connection, wall_ms: int) -> list[list[Any]]:
    """Plan the due schedules, except those whose effects would add to a full log."""
    full_for = cap_sweep.full_for(connection)

    def must_wait(schedule: schedule_state.ScheduleRow) -> bool:
        return any(reader_of(full_for, *each) for each in schedule.definition["effects"])

    return firing.firings(connection, wall_ms, must_wait if full_for else None)


PLUGIN: Final = NodePlugin(
    access=RULES,
    timers=[
        LeaderTimer("schedule.install", periodic.next_due, True, plan=periodic.plan),
        LeaderTimer("schedule.fire", schedule_state.next_due, True, plan=_firings),
    ],
    metrics=_METRICS,
    collect=_collect,
    install=_install,
)
