"""The metrics whose cost grows with the state: groups, lag, and those that features collect.

Before each scrape, `refresh` computes them all in a thread, from one snapshot of the state. The
registry then reads the stored values. A handler's *lag* is the unfinished events of its consumer
group, plus the unfinished jobs that it has submitted.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from heapq import nsmallest
from typing import Final

import apsw

from cluster.core.metrics.registry import NodeMetrics
from cluster.core.node.metrics import groups
from cluster.core.node.metrics.groups import Values
from cluster.core.node.metrics.handlers import shown_handlers
from cluster.core.server.backlogs import backlog_counter, events_of
from cluster.core.server.node import ServedNode
from cluster.core.server.reads import read_in_thread
from hooks.configuration.definition import group_name
from hooks.control.counts import job_counts
from hooks.execution.runtime import HookRuntime
from hooks.limits import HOOKS_MAX
from tremula.errors import Overloaded
from tremula.requests.features import load_plugins

HANDLER_LAG: Final = "tremula_handler_lag_events"
Sample = tuple[str, tuple[str, ...], float]
"""A metric, its labels and its value."""
Collect = Callable[[apsw.Connection, int, int], Iterable[Sample]]
"""Returns a feature's samples, given the wall clock and the elapsed clock."""


def publish_backlog_metrics(metrics: NodeMetrics, node: ServedNode, hooks: HookRuntime) -> None:
    """Register the source of each metric, and the refresh that computes them all."""
    collected = (name for p in load_plugins("node_plugin") if p.collect for name in p.metrics)
    latest: dict[str, Values] = {metric: {} for metric in (HANDLER_LAG, *groups.NAMES, *collected)}

    async def refresh() -> None:
        # The state's clocks stand still between entries, but ages must keep growing.
        idle_ms = max(0, node.wall_ms() - node.machine.wall_ms)
        clocks = node.machine.wall_ms + idle_ms, node.machine.elapsed_ms + idle_ms
        collect = partial(_collect, node, _handler_groups(node.name, hooks), *clocks)
        # A node that is out of file descriptors repeats these values, and serves all others.
        with suppress(Overloaded):
            latest.update(await read_in_thread(node, collect))

    metrics.refreshers.append(refresh)
    for metric in latest:
        metrics.sample(metric, partial(latest.__getitem__, metric))


def _handler_groups(node_name: str, hooks: HookRuntime) -> dict[str, list[str]]:
    """Return the consumer groups whose lag each label of a handler shows.

    Handlers without a label of their own share `(others)`. It gets the groups with the lowest
    positions in the log (*floors*), and shows the largest lag among them.
    """
    if (service := hooks.service) is None:
        return {}
    own = {handler.name: handler.group_of(node_name) for handler in service.handlers}
    found = {name: [own.get(name, group_name(name))] for name in shown_handlers(service)}
    others = [
        (min(each.floor for each in work.partitions.values()), work.definition.group_of(node_name))
        for work in service.works
        if work.partitions and work.definition.name not in found
    ]
    if others:  # counting thousands of backlogs would take seconds
        found[groups.OTHERS] = [group for _, group in nsmallest(HOOKS_MAX, others)]
    return found


def _collect(
    node: ServedNode,
    handler_groups: dict[str, list[str]],
    now_ms: int,
    elapsed_ms: int,
    reader: apsw.Connection,
) -> dict[str, Values]:
    with backlog_counter(reader, node.open_index) as count_backlog:
        lags: Values = {
            (name,): max(events_of(reader, count_backlog, group) for group in own)
            + job_counts(reader, name).unfinished
            for name, own in handler_groups.items()
        }
        return {
            HANDLER_LAG: lags,
            **groups.collect(reader, node.name, count_backlog, now_ms),
            **collect_features(reader, now_ms, elapsed_ms),
        }


def collect_features(reader: apsw.Connection, wall_ms: int, elapsed_ms: int) -> dict[str, Values]:
    """Return the metrics of all plugins that have `collect`."""
    found: dict[str, Values] = {}
    for plugin in load_plugins("node_plugin"):
        if plugin.collect is not None:
            found |= {metric: {} for metric in plugin.metrics}
            for metric, labels, value in plugin.collect(reader, wall_ms, elapsed_ms):
                combine = sum if plugin.metrics[metric].is_summed else max
                found[metric][labels] = combine((found[metric].get(labels, 0), value))
    return found
