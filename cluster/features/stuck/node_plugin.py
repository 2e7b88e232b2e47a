"""Give the reports of stuck work to `cluster doctor` and to a metric. Both read in a thread."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

import apsw

from cluster.core.metrics.registry import Sampled
from cluster.core.node.metrics.groups import GROUPS_SHOWN_MAX, label_at
from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.core.server.backlogs import backlog_counter, lag_of
from cluster.core.server.reads import read_in_thread
from cluster.core.system.findings import Finding, not_checked
from cluster.features.stuck import handlers, jobs, reports
from cluster.features.stuck.reports import Report
from cluster.features.stuck.timer_states import TimerStates
from tremula.errors import Overloaded

METRIC: Final = "tremula_stuck_work"


def state_reports(
    nodes: Collection[str], connection: apsw.Connection, lag: Callable[[str], int]
) -> Iterator[Report]:
    """Yield all reports except those that a client derives from the rows of handlers."""
    yield from jobs.all_reports(connection, nodes)
    yield from jobs.starter_reports(connection, lag)
    yield from handlers.call_reports(connection, lag)
    yield from handlers.webhook_reports(connection)
    query = "SELECT name, failures FROM schedules WHERE is_paused AND failures ORDER BY name"
    yield from (reports.paused_schedule(*row) for row in connection.execute(query))


async def _check(node: Node) -> list[Finding]:
    if node.clocks.stamps() is None:  # only the leader reports, so that each appears once
        return []
    nodes = _names_of_nodes(node)

    def read(reader: apsw.Connection) -> list[Finding]:
        with backlog_counter(reader, node.open_index) as count_backlog:
            found = state_reports(nodes, reader, partial(lag_of, reader, count_backlog))
            return [each.finding() for each in islice(found, GROUPS_SHOWN_MAX)]

    try:
        return await read_in_thread(node, read)
    except Overloaded as error:
        return [not_checked("jobs", error)]


def _count(node: Node, nodes: list[str], reader: apsw.Connection) -> Counter[tuple[str, ...]]:
    timers = TimerStates(node, reader)
    with backlog_counter(reader, node.open_index) as count_backlog:
        lag = partial(lag_of, reader, count_backlog)
        found = [*state_reports(nodes, reader, lag)]
        found += handlers.all_reports(reader, lag, lambda name: timers.count_stuck(name).total())
    amounts = Counter[tuple[str, ...]]()
    for position, each in enumerate(found):
        amounts[each.kind, label_at(position, each.name), each.reason] += each.amount
    return +amounts


def _names_of_nodes(node: Node) -> list[str]:
    return [name for name, *_ in node.machine.members]


def _install(node: Node) -> None:
    amounts: dict[tuple[str, ...], float] = {}

    async def refresh() -> None:
        with suppress(Overloaded):  # it repeats the last values
            counted = await read_in_thread(node, partial(_count, node, _names_of_nodes(node)))
            amounts.clear()
            amounts.update(counted)

    node.metrics.refreshers.append(refresh)
    node.metrics.sample(METRIC, lambda: amounts)
    node.checks.append(partial(_check, node))


PLUGIN: Final = NodePlugin(
    metrics={
        METRIC: Sampled(
            "Jobs, events, calls, timers or schedules that nothing will continue. `cluster doctor`"
            " has the remedy.",
            ("kind", "name", "reason"),
        )
    },
    install=_install,
)
