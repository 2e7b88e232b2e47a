"""`cluster workflow ...`: the job commands for runs, which can also be named as NAME/ID."""

import re
from typing import Annotated, Any, Literal

import typer

from cluster.cli import jobs
from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.quantities import duration_option
from cluster.cli.events.publish import content_type_of
from cluster.cli.framework.files import PayloadFile, value_bytes
from cluster.cli.framework.session import BreakGlass, Cli
from cluster.cli.jobs import QueueArgument
from cluster.cli.jobs.exact_values import ExactJobHandle, exact_content
from cluster.cli.jobs.following import follow_job
from cluster.cli.jobs.leftovers import Children, Leftovers
from cluster.cli.jobs.run_report import print_run, state_of
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.jobs.retention import with_window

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
    if_exists: Annotated[
        Literal["return", "refuse", "replace", "cancel"] | None,
        typer.Option(help="What to do if a run has this ID. Default: refuse another input."),
    ] = None,
    deadline_ms: Annotated[
        int | None, duration_option("--deadline", help="Cancel the run after this time.")
    ] = None,
    wait: jobs.Wait = False,
    break_glass: BreakGlass = None,
) -> None:
    """Start a run with this input."""
    if if_exists and not run_id:
        raise typer.BadParameter("--if-exists requires --id")
    if run_id == "":
        raise typer.BadParameter("--id must not be empty")
    options: dict[str, object] = {"deadline_ms": deadline_ms}
    if run_id:
        options |= {"if_exists": if_exists} if if_exists else {}
        options = with_window({**options, "unique_key": f"{name}/{run_id}"})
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


async def _follow(cli: Cli, queue: QueueArgument, run: RunArgument) -> None:
    """Print a run's live output and status until it ends. A pipe gets only the committed text."""
    async with cli.client() as client:
        found = await _find(client, queue, run)
        await follow_job(cli.out, client.job(queue, found["id"]))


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
            raise Failure(f"only a dead run can be retried; {run} is {state_of(found)}")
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
    # Scripts pass this flag, and it asks for what they get anyway.
    waterfall: Annotated[bool, typer.Option("--waterfall", hidden=True)] = False,
) -> None:
    """Show a run's steps, waits and children, and draw them on one time axis."""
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
    cli.out.show(timeline, lambda: print_run(cli.out, timeline))


async def _children(client: TrioClient, where: list[object], limit: int) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = []
    while len(found) < limit:
        after = found[-1]["id"] if found else 0
        if not (page := await client.request("workflow.children", [*where, after])):
            break
        found += page
    return found[:limit]


async def _find(client: TrioClient, queue: str, run: str) -> Any:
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
    "workflow follow": _follow,
    "workflow signal": _signal,
    "workflow cancel": _cancel,
    "workflow retry": _retry,
}
