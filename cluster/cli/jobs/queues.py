"""`cluster queue ...`: manage job queues."""

from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import cells_of
from cluster.cli.console.quantities import duration_option, durations_option, show_size
from cluster.cli.framework.session import Cli, Wide, Yes
from cluster.cli.jobs import QueueArgument, format_options
from cluster.cli.jobs.leftovers import Leftovers
from cluster.core.system.terminal import count_of
from tremula.events.topics import did_you_mean
from tremula.jobs.validation import QUEUE_OPTIONS
from tremula.limits.events import JOBS_CHANGED_MAX
from tremula.values.units import as_keywords

COLUMNS = (
    "queue", "waiting", "running", "dead", "ended", "workers", "paused", "claimed", "size",
)  # fmt: skip
DEFAULTS = tuple(name.removesuffix("_ms") for name in QUEUE_OPTIONS if "rate" not in name)


async def _list(cli: Cli, wide: Wide = False) -> None:
    """List queues with their numbers of waiting, running, dead and finished jobs."""
    found: list[dict[str, Any]] = []
    async with cli.client() as client:
        while page := await client.queues(found[-1]["queue"] if found else ""):
            found += page
    rows = (cells_of({**each, "size": show_size(each["bytes"])}, COLUMNS) for each in found)
    cli.out.show_table({"queues": found}, COLUMNS, rows, wide=wide)
    if not found:
        cli.out.note("no queues; `cluster job submit QUEUE NAME` creates one")


async def _set(
    cli: Cli,
    queue: QueueArgument,
    lease_ms: Annotated[
        int | None,
        duration_option(
            "--lease", help="Lease time. A job is lost if its worker is silent for this long."
        ),
    ] = None,
    max_attempts: Annotated[
        int | None, typer.Option("--max-attempts", help="Default maximum attempts per job.")
    ] = None,
    backoff_ms: Annotated[
        Any,
        durations_option("--backoff", help="Default delays between attempts, such as 1s,10s,1m."),
    ] = None,
    backoff_max_ms: Annotated[
        int | None,
        duration_option(
            "--backoff-max", help="Double the --backoff up to this delay, with jitter."
        ),
    ] = None,
    concurrency: Annotated[
        int | None, typer.Option("--concurrency", help="Maximum jobs running at once.")
    ] = None,
    rate: Annotated[
        str | None, typer.Option("--rate", help="Rate limit, such as 100/1m, or none.")
    ] = None,
    keep_ms: Annotated[
        int | None, duration_option("--keep", help="How long finished jobs are kept.")
    ] = None,
    losses_max: Annotated[
        int | None,
        typer.Option("--losses-max", help="Maximum times that a job may lose its worker."),
    ] = None,
    reset: Annotated[
        list[str] | None,
        typer.Option("--reset", help="Reset this option to its default. Repeatable."),
    ] = None,
) -> None:
    """Change a queue's options and print all of them. The queue is created if it does not exist."""
    given = {
        "lease_ms": lease_ms, "max_attempts": max_attempts, "backoff_ms": backoff_ms,
        "concurrency": concurrency, "rate": rate, "keep_ms": keep_ms, "losses_max": losses_max,
        "backoff_max_ms": backoff_max_ms,
    }  # fmt: skip
    options: Any = {name: value for name, value in as_keywords(given).items() if value is not None}
    if rate == "none":
        options["rate"] = None
    for name in reset or ():
        known = name.replace("-", "_")
        if known not in DEFAULTS:
            hint = did_you_mean(known, DEFAULTS)
            raise typer.BadParameter(f"--reset must be one of {', '.join(DEFAULTS)}{hint}")
        options[known] = None
    async with cli.client() as client:
        await client.queue(queue).define(**options)
        found = await client.queue(queue).info()
    cli.out.show(found, lambda: cli.out.print_fields(format_options(found["options"]).items()))


async def _definitions(
    cli: Cli,
    queue: QueueArgument,
    prune: Annotated[
        bool, typer.Option("--prune", help="First delete those that no running worker has.")
    ] = False,
    wide: Wide = False,
) -> None:
    """List the job functions that a queue's workers have registered, with their options."""
    async with cli.client() as client:
        if prune:
            await client.request("queue.prune", [queue])
        found = await client.request("queue.definitions", [queue])
    columns = ("name", "owner", "running", "options")
    rows = []
    for each in found:
        options = format_options(each["options"]).items()
        text = " ".join(f"{name}={value}" for name, value in options)
        rows.append(cells_of({**each, "running": each["is_running"], "options": text}, columns))
    cli.out.show_table({"definitions": found}, columns, rows, wide=wide)


async def _pause(cli: Cli, queue: QueueArgument) -> None:
    """Pause a queue. Running jobs continue, but no new ones start."""
    async with cli.client() as client:
        await client.queue(queue).pause()
    cli.out.print_result(f"{queue} is paused", {"queue": queue, "paused": True})


async def _resume(cli: Cli, queue: QueueArgument) -> None:
    """Resume a paused queue."""
    async with cli.client() as client:
        await client.queue(queue).resume()
    cli.out.print_result(f"{queue} is resumed", {"queue": queue, "paused": False})


async def _remove(cli: Cli, queue: QueueArgument, yes: Yes = False) -> None:
    """Delete a queue and its jobs. Runs do not clean up, and their children are cancelled."""
    async with cli.client() as client:
        found = await client.queue(queue).info()
        left = found["waiting"] + found["running"] + found["dead"]
        jobs = count_of(left, "unfinished job")
        if left and not yes:
            if not cli.out.is_interactive:
                raise Failure(f"{queue} has {jobs}; use --yes to remove it", code=Exit.USAGE)
            typer.confirm(f"{queue} has {jobs}. Remove it?", abort=True)
        runs, leftovers = await client.queue(queue).find(runs=True), Leftovers(client, queue)
        await leftovers.read(runs)
        while jobs_left := await client.request("queue.remove", [queue]):
            if jobs_left // JOBS_CHANGED_MAX % 20 == 0:
                cli.out.note(f"{count_of(jobs_left, 'job')} left")
    cli.out.print_result(f"{queue} is removed", {"queue": queue, "removed": True})
    leftovers.print_deletion(cli.out, set(runs))


COMMANDS = {
    "queue list": _list,
    "queue set": _set,
    "queue definitions": _definitions,
    "queue pause": _pause,
    "queue resume": _resume,
    "queue remove": _remove,
}
