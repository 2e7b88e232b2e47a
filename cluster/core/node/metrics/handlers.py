"""Metrics of one node's handlers, from the counters of its hook service.

To bound the labels, handlers after the first `HANDLERS_SHOWN_MAX` are combined into one series,
`(others)`. Cluster-wide counts of a handler are metrics of its consumer group.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

import trio

from cluster.core.metrics.registry import Counts, NodeMetrics, Values
from cluster.core.node.metrics.groups import OTHERS, stored_handlers
from hooks.attempts.metrics import DURATION_BUCKETS_MS, HandlerMetrics
from hooks.execution.runtime import HookRuntime
from hooks.execution.service import HookService
from hooks.replicated import worker_hooks

Number = Callable[[HandlerMetrics], float]

HANDLERS_SHOWN_MAX: Final = 200
_HANDLERS_PER_STEP: Final = 256  # about 5 ms
BOUNDS_S: Final = tuple(bound / 1000 for bound in DURATION_BUCKETS_MS)

# Each metric that is a counter of `HandlerMetrics`, with the label values that it is split by.
COUNTERS: Final[Mapping[str, Mapping[str, Number]]] = {
    "tremula_handler_attempts_total": {
        "done": lambda m: m.succeeded,
        "failed": lambda m: m.failures,
        "timed_out": lambda m: m.timeouts,
        "crashed": lambda m: m.crashes,
        "cancelled": lambda m: m.cancelled,
    },
    "tremula_handler_retries_total": {"": lambda m: m.retries},
    "tremula_handler_events_total": {
        "completed": lambda m: m.completed,
        "skipped": lambda m: m.skipped,
        "dead_letter": lambda m: m.dead_letters,
        "filtered": lambda m: m.filtered,
        "coalesced": lambda m: m.coalesced,
    },
    "tremula_handler_checkpoints_total": {
        "accepted": lambda m: m.checkpoints,
        "fenced": lambda m: m.checkpoints_fenced,
        "refused": lambda m: m.checkpoints_refused,
    },
    "tremula_handler_conflicts_total": {"": lambda m: m.conflicts},
    "tremula_handler_effects_refused_total": {"": lambda m: m.effects_refused},
    "tremula_handler_parked_total": {"": lambda m: m.partitions_parked},
    "tremula_handler_lost_events_total": {"": lambda m: m.compacted},
    "tremula_handler_filter_failures_total": {"": lambda m: m.filter_failures},
    "tremula_handler_held_total": {
        "throttle": lambda m: m.throttled,
        "rate_limit": lambda m: m.rate_limited,
        "after": lambda m: m.held_by_after,
    },
    "tremula_handler_batches_total": {
        "whole": lambda m: m.batches - m.batches_split,
        "split": lambda m: m.batches_split,
    },
    "tremula_handler_batched_events_total": {"": lambda m: m.batched},
    "tremula_handler_breaker_opened_total": {"": lambda m: m.breaker_opened},
}


@dataclass(slots=True)
class _LabelValues:
    """The values of one label."""

    counts: HandlerMetrics = field(default_factory=HandlerMetrics)
    running: int = 0
    unfinished: int = 0
    partitions: int = 0
    has_problem: bool = False


def shown_handlers(service: HookService) -> dict[str, None]:
    """Return the handlers with a label of their own: those from files first, then by name."""
    names = [handler.name for handler in service.handlers]
    names += worker_hooks.owners(service.port.connection)
    stored = stored_handlers(service.port.connection, HANDLERS_SHOWN_MAX)
    names += filter(service.webhooks.may_run, stored)
    return dict.fromkeys(list(dict.fromkeys(names))[:HANDLERS_SHOWN_MAX])


async def _collect(service: HookService) -> dict[str, _LabelValues]:
    shown, problems = shown_handlers(service), service.problems
    found = {name: _LabelValues() for name in shown}
    for position, name in enumerate(dict.fromkeys((*shown, *service.history.counted())), 1):
        if position % _HANDLERS_PER_STEP == 0:
            await trio.lowlevel.checkpoint()
        if name not in shown and len(shown) < HANDLERS_SHOWN_MAX:
            continue  # this node no longer has it
        series = found.get(name) or found.get(OTHERS) or found.setdefault(OTHERS, _LabelValues())
        series.counts.add(service.history.peek_metrics(name))
        series.running += service.running_of(name)
        for lane in service.lanes_of(name):
            series.unfinished += sum(each.unfinished for each in lane.work.partitions.values())
            series.partitions += len(lane.work.partitions)
            series.has_problem |= lane.problem is not None or name in problems
    return found


def publish_handler_metrics(registry: NodeMetrics, hooks: HookRuntime) -> None:
    """Register the source of each handler metric."""
    sample = registry.sample
    latest: dict[str, _LabelValues] = {}

    async def refresh() -> None:
        nonlocal latest
        latest = {} if hooks.service is None else await _collect(hooks.service)

    def counted(split: Mapping[str, Number]) -> Callable[[], Values]:
        return lambda: {
            (name, *([label] if label else [])): number(series.counts)
            for name, series in latest.items()
            for label, number in split.items()
        }

    def gauge(value: Callable[[_LabelValues], float]) -> Callable[[], Values]:
        return lambda: {(name,): value(series) for name, series in latest.items()}

    registry.refreshers.append(refresh)
    for metric, split in COUNTERS.items():
        sample(metric, counted(split))
    sample("tremula_handler_in_flight", gauge(lambda series: series.running))
    sample("tremula_handler_in_hand", gauge(lambda series: series.unfinished))
    sample("tremula_handler_partitions", gauge(lambda series: series.partitions))
    sample("tremula_handler_problem", gauge(lambda series: int(series.has_problem)))
    sample(
        "tremula_handler_host_restarts_total",
        lambda: {(): hooks.host.restarts if hooks.host is not None else 0},
    )
    sample(
        "tremula_handler_attempt_seconds",
        lambda: {
            (name,): Counts(BOUNDS_S, each.counts.durations, each.counts.duration_ms_total / 1000)
            for name, each in latest.items()
        },
    )
