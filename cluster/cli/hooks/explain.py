"""`cluster hook explain`: show how each handler treats an event.

Only the node that runs an attempt knows its progress. So the command sends `hooks.explain` to every
node, and merges the responses into rows. A row has the *stage* that the event has reached in a
handler, the reason, and the result of each clause of the handler's filter.
"""

from typing import Annotated, Any

import typer

from cluster.cli.console.output import cells_of
from cluster.cli.events.event_store import parse_identifier
from cluster.cli.events.publish import json_value
from cluster.cli.framework.event_output import cluster_id_of
from cluster.cli.framework.session import Cli
from cluster.cli.hooks.attempts import (
    attempt_table,
    call_column,
    call_text,
    function_column,
    query_nodes,
    warn_of_missing_nodes,
)
from cluster.core.system.terminal import escape_line
from hooks.control.stage import Stage, merge
from hooks.routing import RoutingVerdict


async def _explain(
    cli: Cli,
    event: Annotated[
        str | None, typer.Argument(help="Revision or ID of an event in the log.")
    ] = None,
    topic: Annotated[
        str | None, typer.Option("--topic", help="Explain a hypothetical event with this topic.")
    ] = None,
    payload: Annotated[
        str | None,
        typer.Option(
            "--payload", help="Payload of the hypothetical event. JSON for system topics."
        ),
    ] = None,
    key: Annotated[str | None, typer.Option("--key", help="Key of the hypothetical event.")] = None,
    handler: Annotated[
        str | None, typer.Option("--handler", help="Show only this handler, with its attempts.")
    ] = None,
) -> None:
    """Show whether each handler matches an event, and how far it has processed it."""
    if (event is None) == (topic is None):
        raise typer.BadParameter("specify either an event revision or --topic")
    if topic is None and (payload is not None or key is not None):
        raise typer.BadParameter("--payload and --key require --topic")
    query: dict[str, Any] = {} if handler is None else {"handler": handler}
    if event is not None:
        async with cli.client() as client:
            revision = parse_identifier(event, await cluster_id_of(cli, client))
        if not isinstance(revision, int):
            raise typer.BadParameter(
                f"expected a revision or an event ID of this cluster, got {event!r}"
            )
        query["revision"] = revision
    else:
        assert topic is not None
        query |= {"topic": topic, **_payload(topic, payload), **({"key": key} if key else {})}
    reached = await query_nodes(cli, "hooks.explain", [query])
    newest = max(reached, key=lambda response: int(response["applied_revision"]))
    rows = merge(response["handlers"] for response in reached)
    shown = {
        "event": newest["event"],
        "publish_topics": newest["publish_topics"],
        "handlers": rows,
        "nodes_asked": len(cli.endpoints),
        "nodes_answered": len(reached),
    }
    cli.out.show(shown, lambda: _show_explanation(cli, shown, whole=handler is not None))
    warn_of_missing_nodes(cli, reached, "their in-flight events are not shown")


def _show_explanation(cli: Cli, shown: dict[str, Any], *, whole: bool) -> None:
    event, rows = shown["event"], shown["handlers"]
    marks = [mark for mark in ("triggered", "replayed") if event[mark]]
    if "source" in event:
        marks.append(f"by {event['source']}")
    number = "hypothetical" if event["revision"] is None else f"event {event['revision']}"
    parts = [f"{number}: {event['topic']}", *([f"key {event['key']}"] if event["key"] else [])]
    cli.out.line(escape_line("  ".join([*parts, *marks])))
    if not rows:
        cli.out.note("the cluster has no handlers")
        return
    if any(row["stage"] == Stage.DEPENDS for row in rows):
        cli.out.note("the result depends on values that you can give with --payload and --key")
    cli.out.line("")
    several = len({row["handler"] for row in rows}) < len(rows)
    columns = ("handler", *(["group"] if several else []), "stage", "node", "attempt", "because")
    columns += function_column(rows) + call_column(rows)
    # The reason is never truncated, because it is the point of the command.
    records = [
        {**row, "node": row.get("owner"), "because": _format_reason(row), "call": call_text(row)}
        for row in rows
    ]
    cli.out.table(columns, [cells_of(each, columns) for each in records])
    printed: list[tuple[str, list[Any]]] = []  # groups of one handler usually share their clauses
    for row in rows:
        if (row["handler"], row["clauses"]) in printed:
            continue
        printed.append((row["handler"], row["clauses"]))
        if row["clauses"] and (whole or row["decision"] != RoutingVerdict.MATCH.value):
            cli.out.line(f"\nthe condition of {row['handler']}")
            cli.out.table(
                ("clause", "is"),
                [[text, _format_clause_result(value)] for text, value in row["clauses"]],
            )
    if whole and (attempts := [each for row in rows for each in row["attempts"]]):
        cli.out.line("\nrecent attempts")
        cli.out.table(*attempt_table(attempts))


def _payload(topic: str, text: str | None) -> dict[str, Any]:
    """Parse --payload: JSON for system topics, unchanged for user topics."""
    if text is None:
        return {}
    if not topic.startswith("hooks."):
        return {"payload": text}
    return {"payload": json_value(text)}


def _format_reason(row: dict[str, Any]) -> str | None:
    text: str | None = row["because"]
    if row.get("due_in_ms") is not None:
        text = f"{text or 'it is due'}; due in {row['due_in_ms'] / 1000:g} s"
    if row.get("coalesced"):
        text = f"{text or ''} (replaces {row['coalesced']} earlier events)".lstrip()
    return text


def _format_clause_result(value: object) -> str:
    if value is None:
        return "depends"
    return str(value).lower() if isinstance(value, bool) else f"error: {value}"


COMMANDS = {"hook explain": _explain}
