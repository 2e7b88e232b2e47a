"""`cluster job ...`: work that waits in queues until a worker takes it."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer

from cluster.cli import job_worker
from cluster.cli.kv import value_bytes
from cluster.cli.outcome import Exit, Failure
from cluster.cli.output import Brief, Output
from cluster.cli.publish import content_type_of
from cluster.cli.quantities import count_of, duration_option, durations_option, with_durations
from cluster.cli.session import BreakGlass, Cli, Wide, online
from cluster.cli.times import show_time
from cluster.client import Client
from cluster.client.jobs import Filters
from cluster.errors import Rejected
from pubsub.jobs.options import REFUSE, REPLACE, RESCHEDULE, RETURN
from pubsub.jobs.states import NAMES, PRIORITIES
from pubsub.limits import JOBS_CHANGED_MAX

Command = Callable[..., Awaitable[None]]
COLUMNS = (
    "id", "name", "state", "attempt", "priority", "submitted", "starts", "key", "tenant",
    "unique_key",
)  # fmt: skip
FIRST = ("id", "name", "state", "attempt", "submitted", "starts", "priority")
LIST_DEFAULT = 100
IF_EXISTS = ", ".join((RETURN, REFUSE, REPLACE, RESCHEDULE))

Yes = Annotated[bool, typer.Option("--yes", help="Do not ask.")]
QueueArgument = Annotated[str, typer.Argument(help="The queue.")]
IdArgument = Annotated[int, typer.Argument(help="The job, as `job list` shows it.")]
IdsArgument = Annotated[
    list[int] | None, typer.Argument(help="Jobs, as `job list` shows them; or name what they are.")
]
_FILTERS = {
    "state": f"Those that are {', '.join(NAMES)}.",
    "name": "Those of this name.",
    "tag": "Those with this tag.",
    "key": "Those of this ordering key.",
    "tenant": "Those of this tenant.",
    "error": "Those with this in an error.",
}


class Chosen(NamedTuple):
    """Which jobs a command is for, unless it names their ids."""

    filters: Filters
    every: bool
    yes: bool  # nobody is asked


def register(app: typer.Typer) -> None:
    """Add the commands."""
    group = typer.Typer(no_args_is_help=True, help="Jobs: work that waits in queues for workers.")
    online(group, "submit")(_submit)
    online(group, "list")(_filtered(_list))
    online(group, "show")(_show)
    online(group, "wait")(_wait)
    online(group, "cancel")(_choosing(_cancel))
    online(group, "retry")(_choosing(_retry))
    online(group, "move")(_choosing(_move))
    job_worker.register(group)
    app.add_typer(group, name="job")


async def _submit(
    cli: Cli,
    queue: QueueArgument,
    name: Annotated[str, typer.Argument(help="What is to be done, like send.")],
    payload: Annotated[str | None, typer.Argument(help="- reads it from input.")] = None,
    file: Annotated[Path | None, typer.Option("--file", help="Payload from a file.")] = None,
    priority: Annotated[
        str | None, typer.Option("--priority", help=f"{', '.join(PRIORITIES)}.")
    ] = None,
    delay_ms: Annotated[int | None, duration_option("--delay", help="Start it later.")] = None,
    at: Annotated[str | None, typer.Option("--at", help="Start it at 2027-01-31T12:00.")] = None,
    key: Annotated[
        str | None, typer.Option("--key", help="Jobs of one key run one at a time, in order.")
    ] = None,
    concurrency_key: Annotated[
        str | None, typer.Option("--concurrency-key", help="Jobs of one such key have a limit:")
    ] = None,
    concurrency: Annotated[
        int | None, typer.Option("--concurrency", help="so many run at a time.")
    ] = None,
    tenant: Annotated[str | None, typer.Option("--tenant", help="Tenants take turns.")] = None,
    unique_key: Annotated[
        str | None, typer.Option("--unique-key", help="There is one such job that is not over.")
    ] = None,
    unique: Annotated[
        str | None, typer.Option("--unique", help="The same within 1h is the same job.")
    ] = None,
    if_exists: Annotated[
        str | None, typer.Option("--if-exists", help=f"If it is there: {IF_EXISTS}.")
    ] = None,
    tag: Annotated[list[str] | None, typer.Option("--tag", help="Repeatable.")] = None,
    time_limit_ms: Annotated[
        int | None, duration_option("--time-limit", help="So long may an attempt take.")
    ] = None,
    max_attempts: Annotated[
        int | None, typer.Option("--max-attempts", help="Then it is dead.")
    ] = None,
    backoff_ms: Annotated[Any, durations_option("--backoff", help="Pauses between them.")] = None,
    max_age_ms: Annotated[
        int | None, duration_option("--max-age", help="After that it is not tried again.")
    ] = None,
    wait: Annotated[bool, typer.Option("--wait", help="Print its result (--timeout).")] = False,
    break_glass: BreakGlass = None,
) -> None:
    """Give a job to a queue."""
    data = value_bytes(payload if payload is not None or file else "", file)
    given = {
        "priority": priority, "delay_ms": delay_ms, "at": at, "key": key, "tenant": tenant,
        "concurrency_key": concurrency_key, "concurrency": concurrency, "unique_key": unique_key,
        "unique": unique, "if_exists": if_exists, "tags": tag, "timeout_ms": time_limit_ms,
        "max_attempts": max_attempts, "backoff_ms": backoff_ms, "max_age_ms": max_age_ms,
    }  # fmt: skip
    options: Any = {option: value for option, value in given.items() if value is not None}
    async with cli.writer(break_glass) as client:
        if cli.out.people:
            await _note_new(cli, client, queue)
        job = await client.submit(queue, name, data, content_type=content_type_of(data), **options)
        told = {"queue": queue, "id": job.id, "new": job.is_new}
        if wait:
            result = await job.wait(timeout_ms=int(cli.timeout_s * 1000))
            _print_result(cli.out, result, told)
            return
    cli.out.say(f"job {job.id}" if job.is_new else f"job {job.id}, which was there", told)


async def _note_new(cli: Cli, client: Client, queue: str) -> None:
    """A queue begins with its first job: say it where another one may have been meant."""
    try:
        await client.queue(queue).info()
    except Rejected as error:
        if "did you mean" in error.detail:
            cli.out.note(f"{error.detail} This job begins it", style="yellow")


async def _list(
    cli: Cli,
    queue: QueueArgument,
    filters: Filters,
    limit: Annotated[int, typer.Option("--limit", min=1, help="At most so many.")] = LIST_DEFAULT,
    wide: Wide = False,
) -> None:
    """The jobs of a queue, the oldest first."""
    found: list[dict[str, Any]] = []
    async with cli.client() as client:
        while len(found) <= limit:
            after = found[-1]["id"] if found else 0
            page = await client.queue(queue).list(after, **filters)
            found += page
            if not page:
                break
    jobs, more = found[:limit], len(found) > limit
    cli.out.show(
        {"jobs": jobs, "more": more},
        lambda: cli.out.table(COLUMNS, map(_row, jobs), first=FIRST, wide=wide),
    )
    if more:
        cli.out.note(f"only the first {limit}: --limit")
    if not jobs:
        cli.out.note(f"queue {queue} has no such job")


async def _show(cli: Cli, queue: QueueArgument, identity: IdArgument) -> None:
    """All that is known of a job: its payload, its attempts, what they wrote, its result."""
    async with cli.client() as client:
        job = await client.job(queue, identity).info()

    def people() -> None:
        facts = {name: value for name, value in job.items() if value not in (None, [], {}, "")}
        failures, log = facts.pop("failures", []), facts.pop("log", None)
        policy = with_durations(facts.pop("policy", {}))
        shown = {
            name.removesuffix("_ms"): show_time(value) if name.endswith("_ms") else value
            for name, value in facts.items()
        }
        cli.out.facts({**shown, **policy}.items())
        print_attempts(cli.out, failures)
        if log:
            cli.out.line("\nwritten by the last attempt")
            _print_lines(cli.out, log)

    cli.out.show(job, people)


def print_attempts(out: Output, failures: Iterable[Mapping[str, Any]]) -> None:
    """The attempts at a job that failed, each with its error and what it wrote."""
    for failure in failures:
        out.line(f"\nattempt {failure['number']}, {show_time(failure['ended_ms'])}")
        _print_lines(out, failure["error"])
        _print_lines(out, failure["log"])


async def _wait(cli: Cli, queue: QueueArgument, identity: IdArgument) -> None:
    """Wait for the end of a job, as long as --timeout says, and print its result."""
    async with cli.client() as client:
        result = await client.job(queue, identity).wait(timeout_ms=int(cli.timeout_s * 1000))
    _print_result(cli.out, result, {"queue": queue, "id": identity})


async def _cancel(
    cli: Cli,
    queue: QueueArgument,
    chosen: Chosen,
    ids: IdsArgument = None,
    grace_ms: Annotated[
        int | None, duration_option("--grace", help="For those that run: 30s.")
    ] = None,
) -> None:
    """End jobs: at once those that wait, and those that run after their grace time."""
    async with cli.client() as client:
        found = await _found(cli, client, queue, ids, chosen, "Cancel")
        of = client.queue(queue)
        done = await _slices(cli, found, lambda part: of.cancel(part, grace_ms=grace_ms))
    cli.out.say(f"{done} cancelled", {"queue": queue, "cancelled": done})


async def _retry(
    cli: Cli,
    queue: QueueArgument,
    chosen: Chosen,
    ids: IdsArgument = None,
) -> None:
    """Let jobs start now: dead ones anew, and others before their time."""
    async with cli.client() as client:
        found = await _found(cli, client, queue, ids, chosen, "Retry")
        done = await _slices(cli, found, client.queue(queue).retry)
    cli.out.say(f"{done} may start now", {"queue": queue, "retried": done})


async def _move(
    cli: Cli,
    queue: QueueArgument,
    chosen: Chosen,
    ids: IdsArgument = None,
    priority: Annotated[
        str | None, typer.Option("--priority", help=f"{', '.join(PRIORITIES)}.")
    ] = None,
    delay_ms: Annotated[int | None, duration_option("--delay", help="From now on.")] = None,
    to: Annotated[str | None, typer.Option("--to", help="Another queue, which is there.")] = None,
) -> None:
    """Give jobs that wait another priority, another time or, also dead ones, another queue."""
    given = {"priority": priority, "delay_ms": delay_ms}
    changes: Any = {change: value for change, value in given.items() if value is not None}
    if not changes and to is None:
        raise typer.BadParameter("give --priority, --delay or --to")
    async with cli.client() as client:
        found = await _found(cli, client, queue, ids, chosen, "Move")
        of = client.queue(queue)

        async def move(part: list[int]) -> int:
            changed = await of.change(part, **changes) if changes else 0
            return changed if to is None else await of.move(part, to)

        done = await _slices(cli, found, move)
    cli.out.say(f"{done} moved", {"queue": queue, "moved": done})
    if done < len(found):
        stay = "run, are over or are not there" if to else "do not wait"
        cli.out.note(f"{len(found) - done} stay as they are: they {stay}")


async def _found(
    cli: Cli, client: Client, queue: str, ids: list[int] | None, chosen: Chosen, verb: str
) -> list[int]:
    """The jobs that were named, or those that fit, after somebody has seen how many they are."""
    if [bool(ids), bool(chosen.filters), chosen.every].count(True) != 1:
        raise typer.BadParameter("give the ids of jobs, or what they are (--state ...), or --all")
    if ids:
        return list(dict.fromkeys(ids))
    found: list[int] = []
    with cli.out.under_way("Looking for jobs") as tell:
        async for page in client.queue(queue).every_id(**chosen.filters):
            found += page
            tell(f"{len(found):,} so far")
    jobs = f"{count_of(len(found), 'job')} of {queue}"
    if found and not chosen.yes:
        if not cli.out.people:
            raise Failure(f"that is {jobs}: --yes goes on", code=Exit.USAGE)
        typer.confirm(f"{verb} {jobs}?", abort=True)
    return found


async def _slices(cli: Cli, ids: list[int], change: Callable[[list[int]], Awaitable[int]]) -> int:
    """Change jobs, some at a time; returns how many were changed."""
    done = 0
    with cli.out.under_way("Changing jobs") as tell:
        for first in range(0, len(ids), JOBS_CHANGED_MAX):
            tell(f"{first:,} of {len(ids):,}")
            done += await change(ids[first : first + JOBS_CHANGED_MAX])
    return done


def _filtered(command: Command) -> Command:
    """The same command, with the options that say which jobs as its `filters`."""
    return _with_options(command, "filters", {}, lambda filters: filters)


def _choosing(command: Command) -> Command:
    """The same command, with these and two more as `chosen`."""
    more = {"every": ("--all", "All jobs of the queue."), "yes": ("--yes", "Do not ask.")}
    return _with_options(command, "chosen", more, Chosen)


def _with_options(
    command: Command,
    target: str,
    switches: Mapping[str, tuple[str, str]],
    make: Callable[..., object],
) -> Command:
    async def run(cli: Cli, **arguments: Any) -> None:
        given = {name: arguments.pop(name) for name in _FILTERS}
        filters = {name: value for name, value in given.items() if value is not None}
        arguments[target] = make(filters, *(arguments.pop(name) for name in switches))
        await command(cli, **arguments)

    options = [
        _option(name, Annotated[str | None, typer.Option(f"--{name}", help=text)], None)
        for name, text in _FILTERS.items()
    ]
    for name, (option, text) in switches.items():
        options.append(_option(name, Annotated[bool, typer.Option(option, help=text)], False))
    signature = inspect.signature(command, eval_str=True)
    own = [
        each.replace(kind=inspect.Parameter.KEYWORD_ONLY) if number else each
        for number, each in enumerate(signature.parameters.values())
        if each.name != target
    ]
    run.__signature__ = signature.replace(parameters=[*own, *options])  # type: ignore[attr-defined]
    run.__doc__ = command.__doc__
    return run


def _option(name: str, annotation: object, default: object) -> inspect.Parameter:
    kind = inspect.Parameter.KEYWORD_ONLY
    return inspect.Parameter(name, kind, annotation=annotation, default=default)


def _row(job: dict[str, Any]) -> list[object]:
    starts = job["due_ms"]
    return [
        job["id"], job["name"], "cancelling" if job["is_cancelling"] else job["state"],
        job["attempt"], job["priority"], show_time(job["submitted_ms"]),
        None if starts is None else show_time(starts), job["order_key"], job["tenant"],
        Brief(job["unique_key"], 30),
    ]  # fmt: skip


def _print_result(out: Output, result: object, fields: Mapping[str, object]) -> None:
    """Print the result of a job. A pipe gets bytes that are not text unchanged."""
    text = _text(result)
    if isinstance(result, bytes) and text.encode() != result and not (out.people or out.as_json):
        out.raw(result)
    else:
        out.say(text, {**fields, "result": result})


def _text(result: object) -> str:
    """A result as people get it."""
    if isinstance(result, bytes):
        return result.decode(errors="replace")
    if isinstance(result, str):
        return result
    from pubsub import exact_json

    return exact_json.dumps(result, ensure_ascii=False)


def _print_lines(out: Output, text: str) -> None:
    for line in text.splitlines():
        out.line(f"  {line}")
