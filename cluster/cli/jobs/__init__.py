"""`cluster job ...`: submit, inspect and change jobs.

Typer builds a command's flags from its function's signature. Two wrappers in `COMMANDS` add shared
flags: `with_job_options` passes them to the function as `options`, and `_with_filters` as `chosen`.
A command that changes jobs first resolves the filters to ids, and then changes those in batches.
"""

import inspect
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Annotated, Any, NamedTuple

import typer

from cluster.cli.console.outcome import Exit, Failure, failure_of
from cluster.cli.console.output import Brief, Output
from cluster.cli.console.quantities import duration_option, with_durations
from cluster.cli.console.times import parse_time_option, show_time
from cluster.cli.events.publish import content_type_of
from cluster.cli.framework.files import Payload, PayloadFile, value_bytes
from cluster.cli.framework.own_grants import has_grant
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.session import BreakGlass, Cli, Wide, Yes, parameter
from cluster.cli.jobs import worker as job_worker
from cluster.cli.jobs.exact_values import ExactJobHandle
from cluster.cli.jobs.following import follow_job
from cluster.cli.jobs.leftovers import Children, Leftovers
from cluster.cli.jobs.option_flags import Command, with_job_options
from cluster.core.machine.access.grants import Need
from cluster.core.system.terminal import count_of
from tremula.client import TrioClient
from tremula.client.api.jobs import Filters, TrioJobHandle
from tremula.client.connection.call import is_permanent
from tremula.errors import JobFailed, Rejected, Timeout, TremulaError
from tremula.jobs.states import NAMES, PRIORITIES
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import JOBS_CHANGED_MAX
from tremula.values import exact_json
from tremula.values.units import as_duration, as_keywords, format_duration

COLUMNS = (
    "id", "name", "state", "attempt", "priority", "submitted", "starts", "key", "tenant",
    "unique_key",
)  # fmt: skip
FIRST_COLUMNS = ("id", "name", "state", "attempt", "submitted", "starts", "priority")
LIST_DEFAULT = 100

QueueArgument = Annotated[str, typer.Argument(help="Queue name.")]
IdArgument = Annotated[int, typer.Argument(help="Job ID, as shown by `job list`.")]
IdsArgument = Annotated[
    list[int] | None,
    typer.Argument(help="Job IDs. Alternatively, use the filter options or --all."),
]
All = Annotated[bool, typer.Option("--all", help="Select all jobs in the queue.")]
Runs = Annotated[bool, typer.Option("--runs", help="Select workflow runs.")]
Priority = Annotated[
    str | None, typer.Option("--priority", help=f"{', '.join(PRIORITIES)}, or -100 to 100.")
]
Wait = Annotated[
    bool,
    typer.Option(
        "--wait", help="Wait until the job ends, or up to --timeout, and print its result."
    ),
]
_FILTERS = {
    "state": f"Select jobs in this state: {', '.join(NAMES)}, or waiting (a part of scheduled).",
    "name": "Select jobs with this name.",
    "tag": "Select jobs with this tag.",
    "key": "Select jobs with this ordering key.",
    "tenant": "Select jobs of this tenant.",
    "error": "Select jobs with an error that contains this text.",
    "text": "Select jobs with this ID, or this text in the name, payload, a key, tag or error.",
    "since": "Select jobs submitted since this time (2026-01-31T12:00) or age (10m).",
    "until": "Select jobs submitted up to this time or age. A date includes the whole day.",
}


class Selection(NamedTuple):
    """The selection of jobs for a command that was given no IDs."""

    filters: Filters
    every: bool = False
    yes: bool = False  # skip the confirmation


async def _submit(
    cli: Cli,
    context: typer.Context,
    queue: QueueArgument,
    name: Annotated[str, typer.Argument(help="Job name, such as send.")],
    payload: Payload = None,
    file: PayloadFile = None,
    *,
    options: dict[str, Any],
    wait: Wait = False,
    break_glass: BreakGlass = None,
) -> None:
    """Submit a job to a queue. The queue is created if it does not exist."""
    data = value_bytes(payload if payload is not None or file else "", file)
    options["priority"] = _parse_priority(options["priority"])
    options = {option: value for option, value in options.items() if value is not None}
    await submit_job(cli, context, queue, name, data, options, wait=wait, break_glass=break_glass)


async def submit_job(
    cli: Cli,
    context: typer.Context,
    queue: str,
    name: str,
    data: bytes,
    options: Any,
    *,
    wait: bool,
    break_glass: BreakGlass,
) -> None:
    """Submit a job, and print its ID or, with `wait`, its result."""
    async with cli.writer(break_glass) as client:
        if not cli.out.as_json and await has_grant(client, Need("jobs.read", queue)):
            await _warn_of_similar_queue(cli, client, queue)
        options = as_keywords(options)
        job = await client.submit(queue, name, data, content_type=content_type_of(data), **options)
        fields = {"queue": queue, "id": job.id, "new": job.is_new}
        if wait:
            if not cli.out.as_json:
                cli.out.note(f"waiting for job {job.id}")
            handle = ExactJobHandle(client, queue, job.id)
            result = await _wait_for_result(cli, context, handle, was_submitted=True)
            _print_result(cli.out, result, fields)
            return
    cli.out.print_result(
        f"job {job.id}" if job.is_new else f"job {job.id} (already exists)", fields
    )


def format_options(options: Mapping[str, Any]) -> dict[str, object]:
    """Format the options of a job or a queue for display."""
    shown = dict(options)
    if "rate_ms" in shown:
        rate_jobs, rate_ms = shown.pop("rate_jobs"), shown.pop("rate_ms")
        shown["rate"] = f"{rate_jobs}/{format_duration(rate_ms)}" if rate_ms else "none"
    return with_durations(shown)


async def _warn_of_similar_queue(cli: Cli, client: TrioClient, queue: str) -> None:
    """Warn if the job would create a queue whose name resembles an existing one."""
    try:
        await client.queue(queue).info()
    except Rejected as error:
        if error.suggestion is not None:
            cli.out.note(f"{error.detail} This job creates it", style="yellow")


async def _list(
    cli: Cli,
    chosen: Selection,
    queue: Annotated[
        str | None, typer.Argument(help="Queue name. Default: all queues that you may read.")
    ] = None,
    limit: MaxResults = LIST_DEFAULT,
    wide: Wide = False,
) -> None:
    """List the jobs in a queue or in all queues, oldest first."""
    found: list[dict[str, Any]] = []
    async with cli.client() as client:
        while len(found) <= limit:
            after = found[-1]["id"] if found else 0
            page = await client.request("job.list", [queue, chosen.filters, after])
            found += page
            if not page:
                break
    jobs, more = found[:limit], len(found) > limit
    columns: tuple[str, ...] = COLUMNS
    first: tuple[str, ...] = FIRST_COLUMNS
    rows = [_row(job) for job in jobs]
    if queue is None:
        columns = (*COLUMNS, "queue")
        first = ("queue", *FIRST_COLUMNS)
        rows = [[*_row(job), job["queue"]] for job in jobs]
    cli.out.show_table({"jobs": jobs, "more": more}, columns, rows, first=first, wide=wide)
    if more:
        cli.out.note(f"showing the first {limit}; use --limit to show more")
    if not jobs:
        cli.out.note(f"queue {queue} has no matching jobs" if queue else "no jobs match")


async def _show(cli: Cli, queue: QueueArgument, identity: IdArgument) -> None:
    """Show a job's payload, attempts, logs and result."""
    async with cli.client() as client:
        job = await ExactJobHandle(client, queue, identity).info()

    def print_text() -> None:
        details = {name: value for name, value in job.items() if value not in (None, [], {}, "")}
        failures, log = details.pop("failures", []), details.pop("log", None)
        details.pop("stuck", None)
        details.pop("is_run", None)
        if details.pop("is_trimmed", False):
            for name in ("payload", "content_type", "size_bytes"):
                details.pop(name, None)
        policy = format_options(details.pop("policy", {}))
        shown = {
            name.removesuffix("_ms"): show_time(value) if name.endswith("_ms") else value
            for name, value in details.items()
        }
        cli.out.print_fields({**shown, **policy}.items())
        print_attempts(cli.out, failures)
        if log:
            cli.out.line("\nlog of the last attempt")
            _print_lines(cli.out, log)
        if job.get("is_trimmed"):
            print_trimmed(cli.out, "payload, result, errors and log of this job")
        note_if_stuck(cli.out, job)

    cli.out.show(job, print_text)


def note_if_stuck(out: Output, job: Mapping[str, Any]) -> None:
    """Say why nothing will continue a job, and what to do."""
    if stuck := job.get("stuck"):
        out.note(f"stuck: {stuck['detail']}\n  {stuck['remedy']}", style="yellow")


def print_trimmed(out: Output, lost: str) -> None:
    """Say what retention has deleted, so that it is not mistaken for empty."""
    out.line(f"\nTrimmed: the {lost} were deleted")
    out.line("to stay within the limits on finished work. See `cluster retention jobs`.")


def print_attempts(out: Output, failures: Iterable[Mapping[str, Any]]) -> None:
    """Print each failed attempt with its error and log."""
    for failure in failures:
        out.line(f"\nattempt {failure['number']}, {show_time(failure['ended_ms'])}")
        _print_lines(out, failure["error"])
        _print_lines(out, failure["log"])


async def wait_command(
    cli: Cli, context: typer.Context, queue: QueueArgument, identity: IdArgument
) -> None:
    """Wait until a job ends, or up to --timeout, and print its result."""
    async with cli.client() as client:
        await client.request("ping")  # Fail if there is no cluster, instead of waiting for one.
        result = await _wait_for_result(cli, context, ExactJobHandle(client, queue, identity))
    _print_result(cli.out, result, {"queue": queue, "id": identity})


async def _follow(cli: Cli, queue: QueueArgument, identity: IdArgument) -> None:
    """Print a job's live output until it ends. A pipe gets only the committed text, at the end."""
    async with cli.client() as client:
        await follow_job(cli.out, client.job(queue, identity))


async def _wait_for_result(
    cli: Cli, context: typer.Context, job: TrioJobHandle, *, was_submitted: bool = False
) -> object:
    """Wait for a job's result. Without an explicit timeout, keep waiting even through outages."""
    source = context.get_parameter_source("timeout_s")
    has_timeout = source is not None and source.name != "DEFAULT"
    timeout_ms = int(cli.timeout_s * 1000)
    while True:
        try:
            return await job.wait(timeout=as_duration(timeout_ms))
        except JobFailed:
            raise
        except TremulaError as error:
            if not (has_timeout or is_permanent(error)):
                continue
            failure = failure_of(error)
            assert failure is not None, "it knows every error of the cluster"
            if isinstance(error, Timeout):
                failure.message = f"job {job.id} has not ended after {format_duration(timeout_ms)}"
                failure.hint = f"`cluster job wait {job.queue} {job.id}` waits until it does."
            elif was_submitted:
                failure.message = f"job {job.id} was submitted, but waiting failed: {error}"
            if was_submitted:
                failure.outcome = "happened"
            raise failure from None


async def _cancel(
    cli: Cli,
    queue: QueueArgument,
    chosen: Selection,
    ids: IdsArgument = None,
    grace_ms: Annotated[
        int | None, duration_option("--grace", help="Grace period for running jobs. Default: 30s.")
    ] = None,
    children: Children = False,
) -> None:
    """Cancel jobs. Waiting jobs end at once, and running jobs after the grace period."""
    async with cli.client() as client:
        found = await _select_jobs(cli, client, queue, ids, chosen, "Cancel")
        await cancel_jobs(cli, client, queue, found, grace_ms, children=children)


async def cancel_jobs(
    cli: Cli,
    client: TrioClient,
    queue: str,
    ids: list[int],
    grace_ms: int | None,
    *,
    children: bool,
) -> None:
    """Cancel jobs, and print the result with what it leaves."""
    leftovers = Leftovers(client, queue)

    async def cancel(part: list[int]) -> int:
        await leftovers.read(part)
        return await client.queue(queue).cancel(
            part, grace=as_duration(grace_ms), children=children
        )

    done = await _change_in_batches(cli, ids, cancel)
    leftovers.print_cancel(cli.out, done, children=children, is_forced=grace_ms == 0)


async def _retry(
    cli: Cli,
    queue: QueueArgument,
    chosen: Selection,
    ids: IdsArgument = None,
) -> None:
    """Run jobs now: restart dead jobs, and start delayed jobs early."""
    async with cli.client() as client:
        found = await _select_jobs(cli, client, queue, ids, chosen, "Retry")
        leftovers = Leftovers(client, queue)

        async def retry(part: list[int]) -> int:
            await leftovers.read(part)
            return await client.queue(queue).retry(part)

        done = await _change_in_batches(cli, found, retry)
        superseded = done < len(found) and await _has_superseded(client, queue)
    leftovers.print_retry(cli.out, done)
    if superseded:
        cli.out.note(
            "a hook's dead job is left if its key has a newer change;"
            f" `cluster dlq redrive job.{queue} ID --force` runs it anyway"
        )


async def _has_superseded(client: TrioClient, queue: str) -> bool:
    """Check whether the first page of a queue's dead letters has a superseded key change."""
    with suppress(TremulaError):  # the retry is committed, so this must not fail it
        letters = await client.group(QUEUE_PREFIX + queue).dead_letters()
        return any(letter.get("superseded") for letter in letters)
    return False


async def _move(
    cli: Cli,
    queue: QueueArgument,
    chosen: Selection,
    ids: IdsArgument = None,
    priority: Priority = None,
    delay_ms: Annotated[
        int | None,
        duration_option("--delay", help="Start the jobs after this delay, counted from now."),
    ] = None,
    to: Annotated[
        str | None, typer.Option("--to", help="Move the jobs to this existing queue.")
    ] = None,
) -> None:
    """Change the priority or start time of waiting jobs, or move waiting and dead jobs to another
    queue."""
    given = {"priority": _parse_priority(priority), "delay": as_duration(delay_ms)}
    changes: Any = {change: value for change, value in given.items() if value is not None}
    if not changes and to is None:
        raise typer.BadParameter("specify --priority, --delay or --to")
    async with cli.client() as client:
        found = await _select_jobs(cli, client, queue, ids, chosen, "Move")
        target = client.queue(queue)

        async def move(part: list[int]) -> int:
            changed = await target.change(part, **changes) if changes else 0
            return changed if to is None else await target.move(part, to)

        done = await _change_in_batches(cli, found, move)
    cli.out.print_result(f"{done} moved", {"queue": queue, "moved": done})
    if done < len(found):
        stay = "are running, finished or unknown" if to else "are not waiting"
        cli.out.note(f"{len(found) - done} unchanged: they {stay}")


async def _select_jobs(
    cli: Cli, client: TrioClient, queue: str, ids: list[int] | None, chosen: Selection, verb: str
) -> list[int]:
    """Return the given IDs, or those of the matching jobs after the user confirms their number."""
    if [bool(ids), bool(chosen.filters), chosen.every].count(True) != 1:
        raise typer.BadParameter("specify exactly one of: job IDs, filters such as --state, --all")
    if ids:
        return list(dict.fromkeys(ids))
    found: list[int] = []
    with cli.out.progress("Looking for jobs") as report:
        async for page in client.queue(queue).every_id(**chosen.filters):
            found += page
            report(f"{len(found):,} so far")
    jobs = f"{count_of(len(found), 'job')} of {queue}"
    if found and not chosen.yes:
        if not cli.out.is_interactive:
            raise Failure(f"this affects {jobs}; use --yes to confirm", code=Exit.USAGE)
        typer.confirm(f"{verb} {jobs}?", abort=True)
    return found


async def _change_in_batches(
    cli: Cli, ids: list[int], change: Callable[[list[int]], Awaitable[int]]
) -> int:
    """Change jobs in batches, and return how many changed."""
    done = 0
    with cli.out.progress("Changing jobs") as report:
        for first in range(0, len(ids), JOBS_CHANGED_MAX):
            report(f"{first:,} of {len(ids):,}")
            done += await change(ids[first : first + JOBS_CHANGED_MAX])
    return done


def _with_filters(command: Command, **switches: object) -> Command:
    """Add the filter options and `switches` to a command, which receives them as `chosen`."""

    async def run(cli: Cli, **arguments: Any) -> None:
        given = {name: arguments.pop(name) for name in _FILTERS}
        given["from_ms"] = parse_time_option("--since", given.pop("since"))
        given["to_ms"] = parse_time_option("--until", given.pop("until"))
        given["runs"] = arguments.pop("runs") or None
        filters: Any = {name: value for name, value in given.items() if value is not None}
        chosen = Selection(filters, **{name: arguments.pop(name) for name in switches})
        await command(cli, chosen=chosen, **arguments)

    options = [
        parameter(name, Annotated[str | None, typer.Option(f"--{name}", help=text)], None)
        for name, text in _FILTERS.items()
    ]
    options.append(parameter("runs", Runs, False))
    options += [parameter(name, annotation, False) for name, annotation in switches.items()]
    signature = inspect.signature(command, eval_str=True)
    own = [
        each.replace(kind=inspect.Parameter.KEYWORD_ONLY) if number else each
        for number, each in enumerate(signature.parameters.values())
        if each.name != "chosen"
    ]
    run.__signature__ = signature.replace(parameters=[*own, *options])  # type: ignore[attr-defined]
    run.__doc__ = command.__doc__
    return run


def _row(job: dict[str, Any]) -> list[object]:
    starts = job["due_ms"]
    # A scheduled job without a due time is a workflow run that waits for something.
    state = "waiting" if job["state"] == "scheduled" and starts is None else job["state"]
    return [
        job["id"], job["name"], "cancelling" if job["is_cancelling"] else state,
        job["attempt"], job["priority"], show_time(job["submitted_ms"]),
        None if starts is None else show_time(starts), job["order_key"], job["tenant"],
        Brief(job["unique_key"], 30),
    ]  # fmt: skip


def _print_result(out: Output, result: object, fields: Mapping[str, object]) -> None:
    """Print the result of a job. A pipe gets bytes that are not text unchanged."""
    text = _text(result)
    if (
        isinstance(result, bytes)
        and text.encode() != result
        and not (out.is_interactive or out.as_json)
    ):
        out.raw(result)
    else:
        out.print_result(text, {**fields, "result": result})


def _text(result: object) -> str:
    """Format a result for display."""
    if isinstance(result, bytes):
        return result.decode(errors="replace")
    if isinstance(result, str):
        return result
    return exact_json.dumps(result, ensure_ascii=False)


def _print_lines(out: Output, text: str) -> None:
    for line in text.splitlines():
        out.line(f"  {line}")


COMMANDS = {
    "job submit": with_job_options(_submit),
    "job list": _with_filters(_list),
    "job show": _show,
    "job wait": wait_command,
    "job follow": _follow,
    "job cancel": _with_filters(_cancel, every=All, yes=Yes),
    "job retry": _with_filters(_retry, every=All, yes=Yes),
    "job move": _with_filters(_move, every=All, yes=Yes),
    **job_worker.COMMANDS,
}


def _parse_priority(text: str | None) -> str | int | None:
    return int(text) if text and re.fullmatch(r"-?[0-9]{1,3}", text) else text
