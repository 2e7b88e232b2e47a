"""`cluster schedule import`: convert a crontab to schedules and command handlers.

Each line becomes a schedule that submits a job, and `--handlers` writes a file with a handler for
each job. A second import of the same file updates its schedules, and removes those of deleted
lines. `hooks/crontabs/` parses the file and plans the changes; this module applies and prints them.
"""

import os
import pwd
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import cells_of
from cluster.cli.console.quantities import duration_option
from cluster.cli.framework.files import STDIN, open_output, output_path, read_file
from cluster.cli.framework.own_grants import OBSERVE, has_grant
from cluster.cli.framework.session import Cli
from cluster.cli.schedules.zones import check_zone, local_zone
from cluster.core.config import load
from cluster.core.system.terminal import count_of
from hooks.crontabs.crontab import QUEUE, Crontab, read_crontab
from hooks.crontabs.crontab_handlers import (
    file_problem,
    handlers_text,
    is_handler_of,
    within_limits,
)
from hooks.crontabs.crontab_import import (
    Imported,
    ImportPlan,
    ImportStep,
    imported,
    is_imported_job,
    plan_import,
    submission,
)
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.client import TrioClient
from tremula.errors import Forbidden, Rejected
from tremula.events.topics import validate_topic
from tremula.limits.events import LEASE_MS_MAX
from tremula.values.encoding import decode
from tremula.values.units import as_duration

COLUMNS = ("line", "schedule", "when", "zone", "result", "command")
FILE_BYTES_MAX = 1 << 20  # a larger file is not a crontab
_WITH_USERS = ("/etc/crontab", "/etc/cron.d/")
_LEFT_OUT = "left out: "


@dataclass(frozen=True, slots=True)
class _HandlersFile:
    """The file of --handlers, and the limits of the nodes that will load it."""

    path: Path
    timeout_ms: int
    limits: HookLimits

    def render(self, crontab: Crontab) -> str:
        """Return the file's text, or fail if a node would refuse it."""
        text = handlers_text(crontab.entries, self.timeout_ms)
        if problem := file_problem(text, self.limits):
            hint = "If you raise the nodes' [limits.hooks], pass their file as --node-config."
            raise Failure(f"the handlers would not load: {problem}", hint=hint, code=Exit.USAGE)
        return text


async def import_crontab(
    cli: Cli,
    file: Annotated[Path, typer.Argument(help="The crontab file, or - to read standard input.")],
    handlers: Annotated[
        Path | None,
        typer.Option(
            "--handlers",
            parser=output_path,
            help="Write handlers that run the commands to this new file.",
        ),
    ] = None,
    zone: Annotated[
        str | None,
        typer.Option("--zone", help="Time zone of the crontab. Default: the local zone."),
    ] = None,
    queue: Annotated[
        str,
        typer.Option("--queue", help="Queue for the jobs. Use a separate queue for each crontab."),
    ] = QUEUE,
    timeout: Annotated[
        int | None,
        duration_option(
            "--timeout", help="Time limit for each command in --handlers. Default: 12h."
        ),
    ] = None,
    users: Annotated[
        bool | None,
        typer.Option(
            "--users/--no-users", help="Whether the crontab has a user column. Default: detect it."
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Show what would be imported without changing anything."),
    ] = False,
    node_config: Annotated[
        Path | None,
        typer.Option(
            "--node-config",
            help="Check --handlers against the limits in this node's configuration.",
        ),
    ] = None,
) -> None:
    """Import a crontab.

    Each line becomes a schedule that submits a job containing the command. Use --handlers to
    generate the handlers that run those jobs. The exit code is 1 if a line was left out.
    """
    if wrong := validate_topic(queue, "--queue"):
        raise typer.BadParameter(wrong)
    if handlers is not None and handlers != STDIN and handlers.exists():
        raise Failure(
            f"{handlers} already exists", hint="Delete it first, or choose another file name."
        )
    found = _read(file, check_zone(zone or local_zone(os.environ)), queue, users)
    output = None
    if handlers is not None:
        limits = load(node_config, os.environ).limits.hooks if node_config else DEFAULT_LIMITS
        output = _HandlersFile(handlers, timeout or LEASE_MS_MAX, limits)
        found = within_limits(found, output.timeout_ms, limits)
        output.render(found)
    if dry_run:
        results = {entry.line: "would be made" for entry in found.entries}
        _show(cli, found, results, [])
    else:
        results = await _import(cli, found, queue, _source(file), output)
    _print_next_steps(cli, found, handlers)
    left_out = [remark.line for remark in found.remarks if remark.is_problem]
    left_out += [line for line, result in results.items() if result.startswith(_LEFT_OUT)]
    if left_out:
        numbers = ", ".join(map(str, sorted(left_out)))
        raise Failure(
            f"{count_of(len(left_out), 'line')} left out: {numbers}", happened=not dry_run
        )


async def _import(
    cli: Cli, found: Crontab, queue: str, source: str, output: _HandlersFile | None
) -> dict[int, str]:
    """Update the schedules, write the handlers, and return the result for each line."""
    async with cli.client() as client:
        try:
            plan = plan_import(found.entries, await client.schedules.list(), queue, source)
        except ValueError as problem:
            hint = "Use another --queue for a second crontab, or remove that schedule first."
            raise Failure(str(problem), hint=hint, code=Exit.USAGE) from None
        found = replace(found, entries=tuple(step.entry for step in plan.steps))
        text = "" if output is None else output.render(found)  # with the final names
        removed = await _remove(cli, client, plan.removed)
        results = {
            step.entry.line: await _add(client, step, source, output is not None)
            for step in plan.steps
        }
        await _cancel_outdated_jobs(cli, client, queue)
    if output is not None:
        with open_output(None if output.path == STDIN else output.path) as stream:
            stream.write(text)
    if output is None or output.path != STDIN:
        _show(cli, found, results, removed)
    else:  # the handlers take the place of the table
        remarks = {remark.line: remark.text for remark in found.remarks}
        for line, result in sorted({**remarks, **results}.items()):
            cli.out.note(f"line {line}: {result}")
    _note_leftovers(cli, plan)
    return results


def _read(file: Path, zone: str, queue: str, users: bool | None) -> Crontab:
    if users is None and str(file.absolute()).startswith(_WITH_USERS):
        users = True
    try:
        return read_crontab(
            decode(read_file(file, FILE_BYTES_MAX)),
            zone=zone,
            queue=queue,
            has_users=users,
            is_user=_is_user,
            is_program=lambda name: shutil.which(name) is not None,
        )
    except ValueError as error:
        raise Failure(f"{file}: {error}", code=Exit.USAGE) from None


def _source(file: Path) -> str:
    """Return the name by which the next import recognizes this crontab."""
    if file == STDIN or not file.is_file() or file.parts[:2] == ("/", "dev"):
        return str(STDIN)
    return os.fsencode(os.path.abspath(file)).decode(errors="backslashreplace")


async def _remove(cli: Cli, client: TrioClient, deleted: Iterable[Imported]) -> list[str]:
    """Remove the schedules of deleted lines, and return their names."""
    removed = []
    for schedule in deleted:
        await client.schedules.remove(schedule.name)
        removed.append(schedule.name)
        line = f"{schedule.timing.get('cron')} {schedule.payload['command']}"
        cli.out.note(f"not in this file: {schedule.name} was removed ({line})", style="yellow")
    return removed


async def _add(client: TrioClient, step: ImportStep, source: str, writes_handlers: bool) -> str:
    """Create or update the schedule of a line, and return the result to show."""
    entry, previous, timing = step.entry, step.previous, step.entry.timing
    if step.is_name_taken:
        return f"{_LEFT_OUT}another schedule has this name; use --queue"
    job = entry.job
    if not writes_handlers and await _has_verified_old_handler(client, step):
        job = entry.label
    is_same = previous is not None and (previous.job, previous.timing) == (job, timing.to_wire())
    if previous is not None and is_same and previous.source == source:
        return "as it was"
    assert timing.cron is not None, "crontab entries always have a cron expression"
    effect = submission(entry.queue, job, entry.payload, source)
    try:
        is_new = await client.schedules.add(
            entry.name, timing.cron, effect, zone=timing.zone, jitter=as_duration(timing.jitter_ms)
        )
    except Rejected as error:
        if previous is not None and not is_same:
            await client.schedules.remove(entry.name)  # it would keep running the old line
        return f"{_LEFT_OUT}{error.message()}"
    return "made" if is_new else "as it was" if is_same else "changed"


async def _has_verified_old_handler(client: TrioClient, step: ImportStep) -> bool:
    """Return whether a line can keep its stored job name, which has no digest.

    Job names now include a digest of the line. The old name is safe if the node's handler for it
    runs exactly this line. An unchanged crontab then keeps running without new handlers.
    """
    entry, previous = step.entry, step.previous
    if previous is None or (previous.job, previous.payload) != (entry.label, entry.payload):
        return False
    if not await has_grant(client, OBSERVE):
        return False
    try:
        definition = (await client.hooks.info(entry.name))["definition"]
    except Rejected:  # no such handler
        return False
    return definition["job"] == entry.label and is_handler_of(entry, definition)


async def _cancel_outdated_jobs(cli: Cli, client: TrioClient, queue: str) -> None:
    """Cancel the waiting jobs of changed and deleted lines: an old handler would still run them.

    They are found in the queue, so this also completes an import that was interrupted.
    """
    current = {each.job for each in imported(await client.schedules.list(), queue)}
    cancelled = 0
    try:
        for state in ("scheduled", "held", "ready"):
            async for page in client.queue(queue).every_job(state=state):
                for row in page:
                    if row["name"] == row["unique_key"] and row["name"] not in current:
                        job = client.job(queue, row["id"])
                        if is_imported_job(await job.info()):
                            cancelled += await job.cancel()
    except Forbidden as error:
        cli.out.note(f"waiting jobs of old lines were not cancelled: {error}", style="yellow")
    except Rejected as error:
        if error.code != "unknown_queue":
            raise
    if cancelled:
        cli.out.note(f"{count_of(cancelled, 'waiting job')} of old lines cancelled")


def _show(cli: Cli, found: Crontab, results: Mapping[int, str], removed: list[str]) -> None:
    rows: dict[int, dict[str, Any]] = {
        remark.line: {"line": remark.line, "result": remark.text} for remark in found.remarks
    }
    for entry in found.entries:
        rows[entry.line] = {
            "line": entry.line,
            "schedule": entry.name,
            "when": entry.timing.cron,
            "zone": entry.timing.zone,
            "result": results[entry.line],
            "command": entry.command,
            "notes": list(entry.notes),
        }
    listed = [rows[line] for line in sorted(rows)]
    cells = [cells_of(row, COLUMNS, "command") for row in listed]
    cli.out.show_table({"lines": listed, "removed": removed}, COLUMNS, cells)


def _note_leftovers(cli: Cli, plan: ImportPlan) -> None:
    """Report schedules that still differ from the crontab after the import."""
    for step in plan.steps:
        if step.previous is not None and step.previous.is_paused:
            cli.out.note(f"{step.entry.name} stays paused", style="yellow")
    for other in plan.others:
        cli.out.note(
            f"not in this file: {other.name}, imported from {other.source};"
            " `cluster schedule remove NAME`",
            style="yellow",
        )


def _print_next_steps(cli: Cli, found: Crontab, handlers: Path | None) -> None:
    """Print the next steps, and how the result differs from cron."""
    note = cli.out.note
    for entry in found.entries:
        for text in entry.notes:
            note(f"line {entry.line}: {text}", style="yellow")
    if not found.entries:
        note("The crontab contains no schedules.", style="yellow")
        return
    column = " The user column is ignored." if found.has_users else ""
    note(f"Commands run as the node's user.{column}")
    note(
        "Unlike in cron, no mail is sent, runs of a line do not overlap, the latest missed run is"
        " caught up, and a command is stopped at --timeout."
    )
    if handlers is None:
        note("Nothing runs new or changed commands yet: --handlers FILE writes their handlers.")
        return
    if handlers != STDIN:
        note(
            f"Add {handlers} to the nodes' [hooks] directory, or pass it to `cluster dev --hooks`."
        )


def _is_user(name: str) -> bool:
    try:
        pwd.getpwnam(name)
    except KeyError:
        return name == "root"
    return True
