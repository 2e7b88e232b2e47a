"""`cluster workflow ...`: the job commands for runs, which can also be named as NAME/ID."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from typing import Annotated, Any

import typer

from cluster.cli import jobs
from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Brief, Output, cell
from cluster.cli.console.quantities import duration_option
from cluster.cli.console.times import show_time
from cluster.cli.events.publish import content_type_of
from cluster.cli.framework.files import PayloadFile, value_bytes
from cluster.cli.framework.session import BreakGlass, Cli
from cluster.cli.jobs import QueueArgument
from cluster.cli.jobs.exact_values import ExactJobHandle, exact_content
from cluster.cli.jobs.leftovers import Children, Leftovers
from tremula.client import Client
from tremula.events.calls import DECLINED
from tremula.events.event import Event
from tremula.values import exact_json
from tremula.workflows.starting import UNIQUE

JSON = "application/json"
CHILDREN_DEFAULT = 10

RunArgument = Annotated[str, typer.Argument(help="The run's job ID, or NAME/ID.")]
JsonArgument = Annotated[str | None, typer.Argument(help="A JSON value. Default: null.")]


async def _start(
    cli: Cli,
    context: typer.Context,
    queue: QueueArgument,
    name: Annotated[str, typer.Argument(help="Workflow name.")],
    value: JsonArgument = None,
    file: PayloadFile = None,
    run_id: Annotated[
        str | None, typer.Option("--id", help="Start only one run with this ID.")
    ] = None,
    deadline_ms: Annotated[
        int | None, duration_option("--deadline", help="Cancel the run after this time.")
    ] = None,
    wait: jobs.Wait = False,
    break_glass: BreakGlass = None,
) -> None:
    """Start a run with this input."""
    if run_id == "":
        raise typer.BadParameter("--id must not be empty")
    options: dict[str, object] = {"deadline_ms": deadline_ms}
    if run_id:
        options |= {"unique_key": f"{name}/{run_id}", "unique": UNIQUE}
    job = name, _json(value, file), options
    await jobs.submit_job(cli, context, queue, *job, wait=wait, break_glass=break_glass)


async def _signal(
    cli: Cli,
    queue: QueueArgument,
    run: RunArgument,
    name: Annotated[str, typer.Argument(help="Signal name.")],
    value: JsonArgument = None,
    file: PayloadFile = None,
    break_glass: BreakGlass = None,
) -> None:
    """Send a signal. It is buffered until the run waits for it."""
    arguments = [queue, name, _json(value, file), JSON, None, _run_id(run)]
    async with cli.writer(break_glass) as client:
        job_id = await client.request("workflow.signal", arguments)
    cli.out.print_result(f"signalled job {job_id}", {"queue": queue, "id": job_id})


async def _wait(cli: Cli, context: typer.Context, queue: QueueArgument, run: RunArgument) -> None:
    """Wait until a run ends, or up to --timeout, and print its result."""
    async with cli.client() as client:
        found = await _find(client, queue, run)
    await jobs.wait_command(cli, context, queue, found["id"])


async def _cancel(
    cli: Cli,
    queue: QueueArgument,
    run: RunArgument,
    force: Annotated[bool, typer.Option("--force", help="Skip the function's cleanup.")] = False,
    children: Children = False,
) -> None:
    """Cancel a run and its children. Its function runs once more, to clean up."""
    async with cli.client() as client:
        found = await _find(client, queue, run)
        grace_ms = 0 if force else None
        await jobs.cancel_jobs(cli, client, queue, [found["id"]], grace_ms, children=children)


async def _retry(
    cli: Cli,
    queue: QueueArgument,
    run: RunArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Continue although the run has compensated.")
    ] = False,
) -> None:
    """Continue a dead run from its failed step."""
    async with cli.client() as client:
        found = await _find(client, queue, run)
        if found["state"] != "dead":
            raise Failure(f"only a dead run can be retried; {run} is {_state(found)}")
        if found.get("is_compensated") and not force:
            raise Failure(
                f"{run} has run further steps since its failure, and a retry would not undo them:"
                " start a new run, or pass --force to continue from the failed step anyway"
            )
        leftovers = Leftovers(client, queue)
        await leftovers.read([found["id"]])
        done = int(await client.job(queue, found["id"]).retry(force=force))
    leftovers.print_retry(cli.out, done, force=force)


async def _show(
    cli: Cli,
    queue: QueueArgument,
    run: RunArgument,
    children: Annotated[
        int, typer.Option("--children", min=0, help="Maximum children to list for each step.")
    ] = CHILDREN_DEFAULT,
) -> None:
    """Show a run's timeline: its steps, what it waits for, and its children."""
    async with cli.client() as client:
        handle = ExactJobHandle(client, queue, (await _find(client, queue, run))["id"])
        timeline: dict[str, Any] = {**await handle.timeline(), "job": await handle.info()}
        for entry in timeline["entries"]:
            if entry["event"]:
                event = Event(*entry["event"][: len(Event._fields)])
                content = exact_content(event)
                entry["event"] = {"topic": event.topic, "key": event.key, "content": content}
            if entry["children"]:
                where = [queue, handle.id, entry["number"]]
                entry["children"]["jobs"] = await _children(client, where, children)
    cli.out.show(timeline, lambda: _print_timeline(cli.out, timeline))


async def _children(client: Client, where: list[object], limit: int) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = []
    while len(found) < limit:
        after = found[-1]["id"] if found else 0
        if not (page := await client.request("workflow.children", [*where, after])):
            break
        found += page
    return found[:limit]


def _print_timeline(out: Output, run: dict[str, Any]) -> None:
    job = run["job"]
    fields = {
        "run": f"{run['name']}/{run['run_id']}"
        if "run_id" in run
        else run["unique_key"] or run["name"],
        "job": run["id"],
        "state": _state(run),
        "parent": run["parent"] and f"job {run['parent']} of {run['parent_queue']}",
        "submitted": show_time(job["submitted_ms"]),
        "deadline": run.get("deadline_ms") and show_time(run["deadline_ms"]),
        "status": run["status"] is not None and _format(run["status"]),
        "retry": run.get("is_compensated") and "only with --force, because it has cleaned up",
        "restarts": run["restarts"],
        "signals": ", ".join(f"{name} ({n} buffered)" for name, n in run["signals"].items()),
        "input": job["payload"],
        "result": job["result"] is not None and _format(job["result"]),
    }
    out.print_fields((name, value) for name, value in fields.items() if value)
    jobs.note_if_stuck(out, job)
    out.line("")
    for entry in run["entries"]:
        state = "interrupted" if entry.get("is_interrupted") else entry["state"].replace("_", " ")
        if _is_declined(entry):
            state = DECLINED
        if entry["attempts"] > 1:
            state += f" after {entry['attempts']} attempts"
        out.line(
            f"{show_time(entry['started_ms'])}  {entry['kind']} {cell(entry['name'])}: {state}"
        )
        for text in _details(entry):
            out.line("    " + cell(Brief(text, 76), whole=not out.is_interactive))
        if entry.get("warning"):
            for line in textwrap.wrap(f"warning: {cell(entry['warning'], whole=True)}", 76):
                out.line("    " + line)
    jobs.print_attempts(out, job["failures"])


def _is_declined(entry: dict[str, Any]) -> bool:
    call = entry.get("call")  # older nodes omit it
    return call is not None and (entry["state"], call["status"]) == ("failed", DECLINED)


def _details(entry: dict[str, Any]) -> Iterator[str]:
    """Yield the lines below an entry's heading."""
    call = entry.get("call")
    if call and call["id"]:
        key = f" with key {call['key']}" if call["key"] else ""
        yield f"to hook {call['handler']}: {call['topic']}{key}, event {call['id']}"
    if entry.get("is_after_exception"):
        yield "handles an exception from outside of steps"
    for failure in entry["failures"]:
        yield f"attempt {failure['attempt']}: {failure['error']}"
    if entry["error"] and not entry["failures"]:
        yield f"error: {entry['error']}"
    for kind, name, key, *_ in entry["sources"]:
        yield f"for {kind} {name}" + (f" with key {key}" if key else "")
    if entry["state"] == "waiting" and entry["due_ms"]:
        yield f"until {show_time(entry['due_ms'])}"
    if event := entry["event"]:
        yield f"received {event['topic']}: {_format(event['content'])}"
    if entry["result"] is not None:
        label = "exception" if (entry["kind"], entry["state"]) == ("step", "failed") else "result"
        if _is_declined(entry):
            label = "reason and details"
        yield f"{label}: {_format(entry['result'])}"
    if children := entry["children"]:
        yield "{completed:,} of {total:,} completed, {failed:,} failed".format_map(children)
        for child in children["jobs"]:
            outcome = _summary(child["error"] or "") or cell(child["result"] or "", whole=True)
            yield "job {id} {queue}/{name}: {state}".format_map(child) + (
                outcome and f", {outcome}"
            )


def _format(value: object) -> str:
    if isinstance(value, bytes):
        return cell(value, whole=True)
    return exact_json.dumps(value, ensure_ascii=False)


def _summary(error: str) -> str:
    """Return the line of an error that names it: the last one of a traceback."""
    return error.rstrip().rpartition("\n")[2]


def _state(run: dict[str, Any]) -> str:
    return (
        "cancelling" if run["is_cancelling"] else "waiting" if run["is_waiting"] else run["state"]
    )


async def _find(client: Client, queue: str, run: str) -> Any:
    return await client.request("workflow.show", [queue, _run_id(run), None, 1])


def _run_id(text: str) -> int | str:
    if not re.fullmatch("[0-9]{1,18}|.+/.+", text):
        raise typer.BadParameter(f'expected a job ID or NAME/ID, such as fulfil/42, got "{text}"')
    return text if "/" in text else int(text)


def _json(text: str | None, file: PayloadFile) -> bytes:
    data = value_bytes(text if text is not None or file else "null", file)
    if content_type_of(data) != JSON:
        raise Failure("""expected JSON, such as '{"id": 7}' or '"text"'""", code=Exit.USAGE)
    return data


COMMANDS = {
    "workflow start": _start,
    "workflow list": jobs.COMMANDS["job list"],
    "workflow show": _show,
    "workflow wait": _wait,
    "workflow signal": _signal,
    "workflow cancel": _cancel,
    "workflow retry": _retry,
}
