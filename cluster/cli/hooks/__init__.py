"""`cluster hook ...`: list handlers, show their metrics and trigger them."""

from collections import Counter
from collections.abc import Iterable
from typing import Annotated, Any

import typer

from cluster.cli.console.output import cells_of
from cluster.cli.console.quantities import with_durations
from cluster.cli.events.publish import content_type_of, json_value
from cluster.cli.framework.files import PayloadFile, value_bytes
from cluster.cli.framework.lazy_commands import Lazy
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.own_grants import OBSERVE, has_grant
from cluster.cli.framework.paging import After, Limit, Search, note_next_page
from cluster.cli.framework.session import Cli, Wide
from cluster.cli.hooks.attempts import query_nodes, warn_of_missing_nodes
from cluster.cli.hooks.pauses import note_pause
from cluster.core.system.findings import Finding
from cluster.features.stuck.reports import lacks_worker
from cluster.features.support.diagnosis import (
    format_load_problem,
    hazard_findings,
    result_findings,
)
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.keys import shared_name
from hooks.configuration.spellings import MAX_ATTEMPTS
from tremula.events.topics import Pattern, is_reserved, validate_topic
from tremula.values.units import format_duration

LIST_COLUMNS = (
    "handler", "type", "pattern", "state", "members", "lag", "completed", "dead_letters_held",
    "problem",
)  # fmt: skip
# Counted by each node since it started. `metrics` sums them over the nodes that respond.
LOCAL_COUNTERS = (
    "attempts", "succeeded", "failures", "timeouts", "crashes", "cancelled", "retries", "in_flight",
    "checkpoints", "checkpoints_fenced", "effects_refused", "skipped", "filtered",
    "filter_failures", "coalesced", "throttled", "rate_limited", "held_by_after", "breaker_opened",
    "batches", "batched", "partitions_parked", "compacted", "duration_ms_total", "conflicts",
)  # fmt: skip
CLUSTER_COUNTERS = ("completed", "dead_letters", "dead_letters_held", "lag", "members")
# Columns that are usually zero, and are shown only if a handler has a value.
RARE_COLUMNS = (
    "skipped", "filtered", "filter_failures", "coalesced", "throttled", "rate_limited",
    "held_by_after", "breaker_opened", "crashes", "effects_refused", "compacted", "conflicts",
)  # fmt: skip
OTHER_FAILURES = ("timeouts", "crashes", "effects_refused")
METRICS_COLUMNS = (
    "handler", "completed", "dead_letters_held", "lag", "attempts", "succeeded", "failures",
    "timeouts", "retries", "in_flight", "average_ms",
)  # fmt: skip

_INFO_TABLES = (
    "definition", "local", "nodes", "partitions", "dead_letters", "letters", "node_metrics",
    "defined_here", "failing_keys", "warnings", "hazards", "long_waits", "stuck_timers", "stuck",
    "enabled", "registered", "removed", "groups", "key_progress", "functions", "resync_warning",
    "pause",
)  # fmt: skip

ALWAYS_SHOWN = ("partitions", "concurrency", "timeout_ms", "retry_count", "on_failure")


async def _list(
    cli: Cli, wide: Wide = False, search: Search = None, after: After = None, limit: Limit = None
) -> None:
    """List handlers with their state, lag and problems."""
    async with cli.client() as client:
        handlers = await client.hooks.list(after=after, limit=limit, search=search)
        handlers = list(map(_with_missing_worker, handlers))
        settings = await client.hooks.settings() if await has_grant(client, OBSERVE) else {}
    load_problems = settings.get("load_problems", [])
    job_hazards = settings.get("job_hazards", {})
    cli.out.show_table(
        {
            "handlers": handlers,
            "load_problems": load_problems,
            **({"job_hazards": job_hazards} if job_hazards else {}),
        },
        LIST_COLUMNS,
        _rows(handlers, LIST_COLUMNS),
        first=("handler", "state", "lag", "dead_letters_held", "problem"),
        wide=wide,
    )
    for item in load_problems:
        cli.out.note(format_load_problem(item), style="yellow")
    for handler in handlers:
        note_pause(cli.out, "hook", handler["handler"], handler)
        _note_findings(cli, result_findings(handler))
    for subject, hazards in job_hazards.items():
        _note_findings(cli, hazard_findings(subject, hazards))
    if queues := sorted({each["queue"] for each in handlers if each.get("queue")}):
        cli.out.note(
            f"for job handlers, lag, completed and dead letters count the whole queue"
            f" ({', '.join(queues)}); `cluster hook metrics` counts per handler"
        )
    if not handlers:
        cli.out.note(
            "no handlers; define one with @hook in a worker, or [[hooks.handlers]] on a node"
        )
    note_next_page(cli.out, handlers, "handler", limit)


def _note_findings(cli: Cli, findings: Iterable[Finding]) -> None:
    for finding in findings:
        cli.out.note(f"{finding.detail}\n  {finding.remedy}".rstrip(), style="yellow")


async def _info(cli: Cli, name: HandlerName) -> None:
    """Show a handler's definition, partitions and dead letters."""
    async with cli.client() as client:
        handler = _with_missing_worker(await client.hooks.info(name))

    def print_text() -> None:
        details = {
            n: v for n, v in handler.items() if n not in _INFO_TABLES and v not in (None, [])
        }
        definition = with_durations(_notable_settings(handler["definition"]))
        del definition["name"]  # already shown as `handler`
        definition = _with_shared_names(definition)
        counters = {
            n: v for n, v in (handler["node_metrics"] or {}).items() if v and n != "durations"
        }
        cli.out.print_fields(
            [*details.items(), *((n, v) for n, v in definition.items() if n not in details)]
        )
        for title, rows in (
            ("functions", handler.get("functions")),
            ("nodes that have it", handler["nodes"]),
            ("its keys", handler.get("key_progress")),
            ("failing keys", handler.get("failing_keys")),
            ("partitions", handler["partitions"]),
            ("dead letters", handler["dead_letters"]),
            ("on the connected node", [counters]),
        ):
            if rows and rows[0]:
                cli.out.line(f"\n{title}")
                columns = tuple(dict.fromkeys(name for row in rows for name in row))
                cli.out.table(columns, _rows(rows, columns))
        for warning in handler.get("warnings", ()):
            cli.out.note(warning, style="yellow")
        note_pause(cli.out, "hook", name, handler)
        _note_findings(cli, result_findings(handler))

    cli.out.show(handler, print_text)


async def _metrics(
    cli: Cli,
    name: Annotated[str | None, typer.Argument(help="Handler name. Default: all handlers.")] = None,
    wide: Wide = False,
) -> None:
    """Show handler counters: cluster totals, and node counters since each node started."""
    reached = await query_nodes(cli, "hooks.metrics", [name])
    handlers = sum_metrics(reached)
    rare = [name for name in RARE_COLUMNS if any(handler[name] for handler in handlers)]
    columns = (*METRICS_COLUMNS, *rare)
    # `failures` does not include these, so a narrow terminal must show them too.
    failed = [name for name in OTHER_FAILURES if any(handler[name] for handler in handlers)]
    cli.out.show_table(
        {"handlers": handlers, "nodes_asked": len(cli.endpoints), "nodes_answered": len(reached)},
        columns,
        _rows(handlers, columns),
        first=(
            "handler",
            "completed",
            "lag",
            "failures",
            *failed,
            "dead_letters_held",
            "average_ms",
        ),
        wide=wide,
    )
    warn_of_missing_nodes(cli, reached, "their attempts are not included")


async def _trigger(
    cli: Cli,
    topic: Annotated[
        str, typer.Argument(help="Topic, such as orders.created or hooks.kv.write_committed.")
    ],
    payload: Annotated[
        str | None,
        typer.Argument(help="The payload, or - to read standard input. JSON for system topics."),
    ] = None,
    file: PayloadFile = None,
    key: Annotated[str | None, typer.Option("--key", help="The event's key.")] = None,
    content_type: Annotated[
        str | None,
        typer.Option(
            "--content-type",
            help="Content type of the payload, for user topics. Default: detect it.",
        ),
    ] = None,
) -> None:
    """Run the handlers that match a topic on a synthetic event, once in the cluster."""
    if problem := validate_topic(topic):
        raise typer.BadParameter(problem)
    given = payload if payload is not None or file else ""
    data = value_bytes(given, file)
    if not is_reserved(topic):
        content_type = content_type or content_type_of(data)
    elif content_type is not None:
        raise typer.BadParameter(
            f"--content-type: not allowed, because {topic} always has a JSON payload"
        )
    else:
        data = data or b"{}"
        json_value(data)
    async with cli.client() as client:
        result = await client.hooks.trigger(topic, data, key=key, content_type=content_type)
    cli.out.print_result(f"revision {result['revision']}: {', '.join(result['handlers'])}", result)


def _with_missing_worker(handler: dict[str, Any]) -> dict[str, Any]:
    """Add a problem that nodes leave out, because it must not fail `cluster doctor`."""
    if not lacks_worker(handler):
        return handler
    problems = filter(None, ["no worker runs it", handler["problem"]])
    return {**handler, "problem": "; ".join(problems)}


def _notable_settings(definition: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that differ from their defaults, plus the essential ones."""
    bare = HandlerDefinition(
        name="", pattern=Pattern(">"), type=HandlerType(definition["type"])
    ).as_dict()
    gets_jobs = definition.get("queue") and definition.get("execution_mode") == "direct"
    always = ("concurrency", "timeout_ms") if gets_jobs else ALWAYS_SHOWN
    return {
        name: value
        for name, value in definition.items()
        if (name in always or bare.get(name) != value)
        and (value is not None or name not in ("retry_count", "start"))  # these do not apply
    }


def _with_shared_names(settings: dict[str, Any]) -> dict[str, Any]:
    """Rename settings to the names that hooks share with jobs, such as `max_attempts`."""
    shown = {shared_name(key): value for key, value in settings.items()}
    if "max_attempts" in shown:
        shown["max_attempts"] += MAX_ATTEMPTS.offset
    if "backoff" in shown:
        shown["backoff"] = ", ".join(map(format_duration, shown["backoff"]))
    return shown


def sum_metrics(responses: Iterable[list[dict[str, Any]]]) -> list[dict[str, Any]]:
    """Return one row per handler, with the cluster counters and the summed node counters.

    Nodes apply entries at different speeds, so the newest response provides the cluster counters.
    """
    handlers: dict[str, dict[str, Any]] = {}
    done: Counter[str] = Counter()  # per job handler; the cluster counts only per queue
    for row in (row for response in responses for row in response):
        if row.get("queue"):
            done[row["handler"]] += (row["local"] or {}).get("completed", 0)
        total = handlers.setdefault(
            row["handler"],
            {"handler": row["handler"], **dict.fromkeys((*CLUSTER_COUNTERS, *LOCAL_COUNTERS), 0)},
        )
        if row["completed"] >= total["completed"]:
            total.update({name: row[name] for name in CLUSTER_COUNTERS})
        for name in LOCAL_COUNTERS:
            total[name] += (row["local"] or {}).get(name, 0)
    for total in handlers.values():
        ended = sum(total[name] for name in ("succeeded", "failures", "timeouts", "crashes"))
        total["dead_letters_ever"] = total["dead_letters"]  # `dead_letters` is the older name
        total["completed"] = done.get(total["handler"], total["completed"])
        total["average_ms"] = round(total["duration_ms_total"] / ended, 1) if ended else None
    return [handlers[name] for name in sorted(handlers)]


def _rows(dicts: list[dict[str, Any]], columns: tuple[str, ...]) -> list[list[object]]:
    return [cells_of(each, columns, "problem") for each in dicts]


COMMANDS = {
    "hook list": _list,
    "hook info": _info,
    "hook metrics": _metrics,
    "hook trigger": _trigger,
    "hook call": Lazy("hooks.calls", "Call a hook, and print its result."),
    "hook timers": Lazy("hooks.timers", "List the timers of a handler."),
    "hook cancel-timers": Lazy("hooks.timers", "Cancel timers of a handler."),
    "hook enable": Lazy("hooks.switches", "Enable a disabled handler on every node."),
    "hook disable": Lazy("hooks.switches", "Disable a handler on every node."),
    "hook retry": Lazy("hooks.switches", "Retry a handler's failed events now."),
    "hook give-up": Lazy("hooks.switches", "Make events that hold their keys dead letters."),
    "hook forget": Lazy("hooks.switches", "Delete the state of a handler that nothing runs."),
    "hook release": Lazy("hooks.switches", "Let another token or the nodes take over a handler."),
    "hook resync": Lazy("hooks.switches", "Reset a hook on keys, and send it all keys again."),
    "hook dismiss": Lazy("hooks.switches", "Clear the report that a hook needs a resync."),
    "hook settings": Lazy("hooks.switches", "Show or set which system events are published."),
    "hook map": Lazy("hooks.views", "Show what triggers each hook, and what it writes."),
    "hook story": Lazy("hooks.views", "Show the events, runs and jobs of a key or an id."),
    "hook activity": Lazy("hooks.views", "Show the recent rate and latency of a handler."),
    "hook explain": Lazy("hooks.explain", "Show how each handler treats an event."),
    "hook test": Lazy("hooks.history", "Test a handler on past events."),
    "hook history": Lazy("hooks.history", "List the recent attempts of a handler."),
    "hook replay": Lazy("hooks.history", "Deliver past events to a handler again."),
    "hook validate": Lazy("hooks.files", "Validate handler definitions without a cluster."),
    "hook events": Lazy("hooks.files", "List the system event types."),
    "hook capture": Lazy("hooks.capture", "Control how much of each value the event log stores."),
}
