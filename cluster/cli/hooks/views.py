"""`cluster hook map | story | activity`: the dashboard's views of an application."""

from collections.abc import Iterator
from typing import Annotated, Any, Final

import typer

from cluster.cli.console.output import Brief, cell, cells_of
from cluster.cli.console.times import show_time
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.session import Cli
from cluster.cli.hooks.attempts import call_text, query_nodes, warn_of_missing_nodes
from cluster.core.system.terminal import count_of, escape_line
from hooks.attempts.activity import INTERVAL_MS, merge_activity
from tremula.events.calls import STUCK_TIMER_STATES

Row = dict[str, Any]

_LINE_CHARS: Final = 80
_MATCHED: Final = {
    "id": "job id",
    "run_id": "id",
    "unique_key": "unique key",
    "concurrency_key": "concurrency key",
}


async def _map(
    cli: Cli,
    handler: Annotated[
        str | None, typer.Option(help="Show only this handler, with its inputs and outputs.")
    ] = None,
    mermaid: Annotated[bool, typer.Option("--mermaid", help="Print a Mermaid flowchart.")] = False,
    workflows: Annotated[
        bool, typer.Option("--workflows", help="Show each workflow with its starts and signals.")
    ] = False,
) -> None:
    """Show what triggers each hook and what it writes, from definitions and recent events."""
    async with cli.client() as client:
        found = await client.hooks.map(handler, workflows=workflows)
    if mermaid:
        cli.out.show(found, lambda: cli.out.line(found["mermaid"]))
    else:
        cli.out.show(found, lambda: _show_map(cli, found))
    if not found["nodes"]:
        cli.out.note("there are no hooks or queues")
    if found["omitted"]:
        cli.out.note(f"omitted {found['omitted']} of the topics, prefixes, hooks and queues")


def _show_map(cli: Cli, found: Row) -> None:
    names = {node["id"]: node["name"] for node in found["nodes"]}
    for node in found["nodes"]:
        if node["kind"] not in ("hook", "queue", "workflow"):
            continue
        if node["kind"] == "workflow":  # its queue has the lag and the dead letters
            status = [count_of(node["count"], "recent run")]
        else:
            status = [f"lag {node['lag']}", count_of(node["dead_letters"], "dead letter")]
        status += [
            each for each in (node["state"], node["problem"]) if each not in (None, "enabled")
        ]
        cli.out.line(escape_line(f"{node['kind']} {node['name']}  ({', '.join(status)})"))
        for arrow, near, far in (("<-", "target", "source"), ("->", "source", "target")):
            for edge in found["edges"]:
                if edge[near] == node["id"]:
                    traffic = f"{edge['count']:>6}  {edge['rate']:g}/s"
                    line = f"  {arrow} {edge['kind']:<7}  {names[edge[far]]:<32}{traffic}"
                    cli.out.line(escape_line(line))


async def _story(
    cli: Cli,
    key: Annotated[
        str,
        typer.Argument(
            help="The key of events and calls, a stored key, or the id, key or tag of a run or job."
        ),
    ],
    before: Annotated[
        int | None, typer.Option(min=1, help="Show only the events and jobs before this revision.")
    ] = None,
    limit: MaxResults = 20,
    # Scripts pass this flag, and it asks for what they get anyway.
    jobs: Annotated[bool, typer.Option("--jobs", hidden=True)] = False,
) -> None:
    """Show a key's newest events and calls, what hooks did with each, its timers, runs and jobs."""
    async with cli.client() as client:
        story = await client.hooks.story(key, before=before, limit=limit)
        for items, cursor in (("entries", "before"), ("jobs", "jobs_before")):
            while story[cursor] is not None and len(story[items]) < limit:
                missing = limit - len(story[items])
                older = await client.hooks.story(key, before=story[cursor], limit=missing)
                story[items] += older[items]
                story[cursor] = older[cursor]
    cli.out.show(story, lambda: _show_story(cli, story))
    if story["jobs_before"] is not None:
        cli.out.note(f"for older runs and jobs, add --before {story['jobs_before']}")
    if story["before"] is not None:
        cli.out.note(f"for older events, add --before {story['before']}")
    elif not story["entries"] and not story["jobs"]:
        cli.out.note("the log has no events with this key that you may read")


def _show_story(cli: Cli, story: Row) -> None:
    lines = []
    for entry in reversed(story["entries"]):
        author = entry["source"] or entry["actor"]
        by = "" if author in (None, "anonymous") else f"  by {author}"
        lines.append(f"{entry['revision']}  {show_time(entry['time_ms'])}  {_summary(entry)}{by}")
        if run := entry.get("run"):
            lines.append(f"  from a run: cluster workflow show {run['queue']} {run['id']}")
        for each in entry["handled"]:
            lines += _handling_lines(each)
        if entry["more_writes"]:
            lines.append("  there may be more writes")
    lines += map(_timer_line, story["timers"])
    for job in reversed(story["jobs"]):
        lines += _job_lines(job)
    for line in lines:
        cli.out.line(escape_line(line))


def _job_title(job: Row) -> str:
    name = f"{job['name']}/{job['run_id']}" if job["run_id"] else f"{job['name']} {job['id']}"
    return f"{job['kind']} {name}"


def _job_lines(job: Row) -> Iterator[str]:
    is_run = job["kind"] == "run"
    state = "waiting" if job["is_waiting"] else job["state"]
    if job["ended_ms"] is None:
        yield f"{_job_title(job)}: {state}, submitted at {show_time(job['submitted_ms'])}"
    else:
        yield f"{_job_title(job)}: {state} at {show_time(job['ended_ms'])}"
    yield from _tag_lines(job["tags"])
    matched = ", ".join(_MATCHED.get(each, each) for each in job["matched"])
    command = f"cluster {'workflow' if is_run else 'job'} show {job['queue']} {job['id']}"
    yield f"  found by {matched}: {command}"


def _tag_lines(tags: list[str]) -> list[str]:
    """Fill lines with whole tags, so that each can be copied."""
    lines: list[str] = []
    for tag in tags:
        if lines and len(f"{lines[-1]}, {tag}") <= _LINE_CHARS:
            lines[-1] += f", {tag}"
        else:
            lines.append(f"  tags: {tag}")
    return lines


def _handling_lines(handling: Row) -> Iterator[str]:
    name = ".".join(filter(None, (handling["handler"], handling["function"])))
    error = f": {cell(Brief(handling['error']))}" if handling["error"] else ""
    yield f"  {name}: {handling['state']}{error}"
    if not error and (outcome := call_text(handling)):
        yield f"    {cell(outcome)}"
    for write in handling["writes"]:
        yield f"    {write['revision']}  {_summary(write)}"


def _timer_line(timer: Row) -> str:
    due = f"{timer['topic']} at {show_time(timer['due_ms'])}"
    text = f"timer {timer['name']} of {timer['handler']}: {due}"
    state = timer["state"]
    if state in STUCK_TIMER_STATES:
        return f"stuck {text}: {STUCK_TIMER_STATES[state]}"
    return f"{state} {text}"


def _summary(event: Row) -> str:
    subject = " ".join(filter(None, (event["kind"], event["topic"], event["key"])))
    return f"{subject}  {cell(event['text'])}" if event["text"] else subject


async def _activity(cli: Cli, name: HandlerName) -> None:
    """Show a handler's rate and latency in the last 15 minutes, for each 10 s with attempts."""
    reached = await query_nodes(cli, "hooks.history", [name, 1])
    merged = merge_activity(reached)
    rows = [
        [
            show_time(each["start_ms"]),
            each["attempts"] * 1000 / INTERVAL_MS,
            round(each["duration_ms_total"] / each["attempts"], 1),
            *cells_of(each, ("duration_ms_max", "failures", "conflicts")),
        ]
        for each in merged["activity"]
    ]
    columns = ("from", "attempts_per_s", "mean_ms", "max_ms", "failures", "conflicts")
    cli.out.show_table({"handler": name, **merged, "nodes_answered": len(reached)}, columns, rows)
    warn_of_missing_nodes(cli, reached, "their attempts are not included")


COMMANDS = {"hook map": _map, "hook story": _story, "hook activity": _activity}
