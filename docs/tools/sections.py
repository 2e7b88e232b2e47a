"""Render the tables of events, errors, metrics, job states and waits from the code."""

import ast
import inspect
import tomllib
from collections.abc import Iterator
from pathlib import Path

from cluster.core.metrics.registry import Counts, NodeMetrics, sampled_metrics
from docs.tools.job_transitions import TRANSITIONS
from docs.tools.tables import code_list, escape, table
from simulation.node.workloads.liveness.bounds import (
    BOUNDS,
    FAILOVER_S,
    LOST_WORKER_DELAYS,
    SESSION,
    SLOW_NODE,
    SUSPECTED_S,
    Delay,
)
from tremula.errors import REGISTRY, TremulaError, field_names
from tremula.events import calls
from tremula.events.catalogue import CATALOGUE
from tremula.jobs.states import NAMES

ROOT = Path(__file__).parents[2]
_REASONS = Path(__file__).with_name("rejection_reasons.toml")


def render_events(prefix: str) -> str:
    blocks = []
    for topic, event_type in CATALOGUE.items():
        if not topic.startswith(prefix):
            continue
        rows = []
        for name, field in event_type.fields.items():
            kind = field.kind.replace("|", " or ").replace("any", "any JSON")
            items = f" of {field.items}s" if field.items else ""
            choices = f" One of {code_list(field.choices)}." if field.choices else ""
            rows.append((f"`{name}`", kind + items, field.description + choices))
        summary = f"{escape(event_type.summary)} Schema version {event_type.version}."
        blocks += [f"### `{topic}`", summary, table(("Field", "Type", "Meaning"), rows)]
    return "\n\n".join(blocks)


def _name_delays(delays: tuple[Delay, ...]) -> str:
    return ", and ".join(f"{delay.name} ({delay.seconds:g} s)" for delay in delays)


def render_longest_waits() -> str:
    rows = [
        (
            bound.until,
            f"{bound.usual_s:g} s",
            f"{bound.failover_s:g} s",
            _name_delays(bound.delays),
        )
        for bound in BOUNDS.values()
    ]
    waits = table(("Work", "Within", "Each failing node adds up to", "For"), rows)
    return (
        f"{waits}\n\nEvents and timers have these bounds for [hooks that can be called]"
        "(../reference/hook-operation.md#what-waits-after-a-failure)."
        f" Other handlers wait for {SESSION.name}."
        f" If hooks run on the nodes, the keys that get events within {SUSPECTED_S:g} s"
        f" of a failure may wait for {SESSION.name} ({SESSION.seconds:g} s)"
        " instead of the client's attempt."
        f" A node that has been out of service for {FAILOVER_S:g} s adds nothing."
        f" One that slows down can keep its session {SLOW_NODE.seconds:g} s longer,"
        f" for {SLOW_NODE.name}."
        f" A job whose worker is lost also waits for {_name_delays(LOST_WORKER_DELAYS['plain'])},"
        f" or with `overlap` for {_name_delays(LOST_WORKER_DELAYS['overlap'])}."
        " After a restart of that worker, it waits for neither."
    )


def render_errors(base: type[TremulaError]) -> str:
    rows = [
        (
            f"`{kind}`",
            f"`{error.__name__}`",
            code_list(field_names(error)),
            inspect.getdoc(error) or "",
        )
        for kind, error in REGISTRY.items()
        if issubclass(error, base)
    ]
    return table(("Kind", "Python class", "Fields", "Meaning"), rows)


def render_rejection_reasons() -> str:
    """List the reasons that the source uses. Each needs a description in the TOML file."""
    descriptions = tomllib.loads(_REASONS.read_text())
    reasons = {*_rejection_reasons(), calls.INVALID_PAYLOAD, calls.FAILED, calls.EXPIRED}
    if differing := reasons ^ descriptions.keys():
        raise ValueError(f"add or remove these reasons in {_REASONS}: {sorted(differing)}")
    return table(("Reason", "Meaning"), [(f"`{r}`", descriptions[r]) for r in sorted(reasons)])


def _rejection_reasons() -> Iterator[str]:
    for package in ("cluster", "hooks", "pubsub", "tremula"):
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            for node in ast.walk(ast.parse(source)) if "Reject" in source else ():
                match node:
                    case ast.Call(
                        func=ast.Name("Rejection" | "Rejected"), args=[ast.Constant(reason), *_]
                    ):
                        yield str(reason)


def metrics() -> dict[str, tuple[str, str, str]]:
    """Return the type, labels and help text of every metric, by name."""
    node = NodeMetrics()
    # A family's label names are visible only in its samples, so give each family one.
    node.refused_connections.labels("", "").inc()
    for name, sampled in sampled_metrics().items():
        values = {("",) * len(sampled.labels): Counts((), (0,), 0) if sampled.is_histogram else 0.0}
        node.sample(name, values.copy)
    found = {}
    for family in node.registry.collect():
        name = family.name + ("_total" if family.type == "counter" else "")
        labels = [label for label in family.samples[0].labels if label != "le"]
        found[name] = (family.type, code_list(labels), family.documentation)
    return found


METRIC_GROUPS = {
    "raft": ("raft_",),
    "log": ("log_", "event_index_"),
    "groups": ("group_",),
    "jobs": ("queue_", "job_", "schedule_", "webhook_"),
    "handlers": ("handler_", "veto_"),
}


def render_metrics(group: str) -> str:
    """List one of `METRIC_GROUPS`, or all remaining metrics for the group "node"."""
    rows = [(f"`{name}`", *row) for name, row in sorted(metrics().items()) if _group(name) == group]
    return table(("Metric", "Type", "Labels", "Meaning"), rows)


def _group(metric: str) -> str:
    name = metric.removeprefix("tremula_")
    if name == "log_lines_lost_total":  # The process's log, not the event log.
        return "node"
    return next(
        (group for group, prefixes in METRIC_GROUPS.items() if name.startswith(prefixes)), "node"
    )


def render_job_states() -> str:
    rows = [
        ("" if before is None else f"`{NAMES[before]}`", f"`{NAMES[after]}`", reason)
        for before, after, reason in TRANSITIONS
    ]
    return table(("From", "To", "When"), rows)
