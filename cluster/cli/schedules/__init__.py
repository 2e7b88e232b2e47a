"""`cluster schedule ...`: manage schedules.

A *slot* is a time at which a schedule is due.
"""

import time
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from cluster.cli.console.quantities import duration_option
from cluster.cli.console.times import parse_time
from cluster.cli.events.publish import content_type_of
from cluster.cli.framework.all_nodes import request_all
from cluster.cli.framework.files import value_bytes
from cluster.cli.framework.own_grants import OBSERVE, has_grant
from cluster.cli.framework.paging import After, Limit, Search, note_next_page
from cluster.cli.framework.session import Cli
from cluster.cli.schedules.crontab import import_crontab
from cluster.cli.schedules.zones import check_zone
from hooks import zone_data
from hooks.schedules.cron_syntax import step_warning
from hooks.schedules.firing import LATEST, MISSED
from hooks.schedules.timing import Timing, dst_remark, from_stored, parse
from tremula import effects
from tremula.client import TrioClient
from tremula.errors import Rejected, TremulaError
from tremula.events.topics import did_you_mean
from tremula.jobs.options import JobOptions, split_target
from tremula.values.timestamps import quote_with_cause
from tremula.values.units import as_duration, format_duration

SLOTS_SHOWN: int = 5
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Schedule name.")]


async def _add(
    cli: Cli,
    name: Annotated[
        str, typer.Argument(help="Schedule name. An existing schedule with this name is updated.")
    ],
    when: Annotated[
        str,
        typer.Argument(
            help="A cron expression ('0 2 * * *', @daily), an interval (10m) or one time "
            "(2026-12-24T18:00)."
        ),
    ],
    publish: Annotated[
        str | None, typer.Option("--publish", help="Publish an event to this topic.")
    ] = None,
    put: Annotated[str | None, typer.Option("--put", help="Write this key.")] = None,
    job: Annotated[
        str | None, typer.Option("--job", metavar="QUEUE/NAME", help="Submit this job.")
    ] = None,
    payload: Annotated[
        str, typer.Option("--payload", help="Payload of the event or job, or value of the key.")
    ] = "",
    key: Annotated[
        str | None, typer.Option("--key", help="Ordering key of the event or job.")
    ] = None,
    job_options: Annotated[
        list[str] | None,
        typer.Option(
            "--job-option",
            metavar="NAME=VALUE",
            help="Option of the job, such as expires=1h or backoff=1s,1m. Repeatable.",
        ),
    ] = None,
    zone: Annotated[str, typer.Option("--zone", help="Time zone, such as Europe/Riga.")] = "UTC",
    jitter: Annotated[
        int | None,
        duration_option("--jitter", help="Delay each run by up to this long, to spread the load."),
    ] = None,
    excluded: Annotated[
        list[str] | None, typer.Option("--except", help="Skip this date. Repeatable.")
    ] = None,
    times: Annotated[
        int | None, typer.Option("--times", min=1, help="Stop after this many runs.")
    ] = None,
    missed: Annotated[
        str, typer.Option("--missed", help="Which missed runs to catch up on: latest, all or none.")
    ] = LATEST,
    pause_after: Annotated[
        int | None,
        typer.Option(
            "--pause-after", min=1, help="Pause the schedule after this many consecutive failures."
        ),
    ] = None,
) -> None:
    """Create or replace a schedule that publishes an event, writes a key or submits a job."""
    if [publish, put, job].count(None) != 2:
        raise typer.BadParameter(
            "specify exactly one of: --publish TOPIC, --put KEY, --job QUEUE/NAME"
        )
    if job_options and job is None:
        raise typer.BadParameter("--job-option requires --job")
    if missed not in MISSED:
        raise typer.BadParameter(f"--missed must be one of {', '.join(MISSED)}")
    timing = _timing(name, when, zone)
    data = value_bytes(payload, None)
    if publish is not None:
        effect = effects.publish(publish, data, key=key, content_type=content_type_of(data))
    elif job is not None:
        effect = _submission(job, data, {"key": key, **dict(map(_job_option, job_options or ()))})
    else:
        effect = effects.put(put or "", data)
    async with cli.client() as client:
        before = await _definition(client, name)
        is_new = await client.schedules.add(
            name,
            when,
            effect,
            zone=zone,
            jitter=as_duration(jitter),
            excluded=excluded or [],
            times=times,
            missed=missed,
            pause_after=pause_after,
        )
        slots = await client.schedules.next(name)
        is_changed = is_new or before != await _definition(client, name)
    result = "added" if is_new else "changed" if is_changed else "unchanged"
    fields = {"name": name, "new": is_new, "next_ms": slots, "changed": is_changed}
    cli.out.print_result(f"{result}: {name}", fields)
    if not cli.out.as_json:
        _print_slots(cli, timing, slots)
    if warning := step_warning(timing.cron):
        cli.out.note(warning, style="yellow")


async def _definition(client: TrioClient, name: str) -> object:
    """Return the stored definition of a schedule, or None if it does not exist."""
    try:
        return (await client.schedules.info(name))["definition"]
    except Rejected as error:
        if error.code != "unknown_schedule":
            raise
        return None


async def _list(cli: Cli, search: Search = None, after: After = None, limit: Limit = None) -> None:
    """List schedules with their next run times."""
    async with cli.client() as client:
        found = await client.schedules.list(after=after, limit=limit, search=search)
    columns = ("name", "when", "next", "fired", "state", "last", "zone", "skipped")
    cli.out.show_table({"schedules": found}, columns, map(_row, found))
    if not found and not (search or after):
        cli.out.note("no schedules; create one with `cluster schedule add`")
    note_next_page(cli.out, found, "name", limit)


async def _show(cli: Cli, name: NameArgument) -> None:
    """Show the details of a schedule."""
    async with cli.client() as client:
        found = await client.schedules.info(name)
        may_observe = await has_grant(client, OBSERVE)
    found["time_zone_data"] = await _zone_data(cli) if may_observe else {}
    definition = found["definition"]
    timing = from_stored(definition)
    details = [
        ("name", name),
        ("when", _format_timing(timing)),
        ("zone", timing.zone),
        ("action", [_format_effect(*effect) for effect in definition["effects"]]),
        ("state", _state(found)),
        ("next", _format_local_time(found["slot_ms"], timing)),
        ("last", _format_local_time(found["last_ms"], timing)),
        ("fired", found["fired"]),
        ("skipped", found["skipped"]),
        ("error", found["error"]),
        ("runs as", found["actor"]),
        ("configured on", found["files"]),
        ("declared by", found.get("function")),
        ("time-zone data", _format_zone_data(found["time_zone_data"])),
    ]
    cli.out.show(found, lambda: cli.out.print_fields(details))
    if warning := step_warning(timing.cron):
        cli.out.note(warning, style="yellow")


async def _next(
    cli: Cli,
    name: NameArgument,
    count: Annotated[
        int, typer.Option("--count", min=1, max=1000, help="Number of run times to show.")
    ] = SLOTS_SHOWN,
) -> None:
    """Show a schedule's next run times, in its time zone and in UTC."""
    async with cli.client() as client:
        found = await client.schedules.info(name)
        slots = await client.schedules.next(name, count)
    timing = from_stored(found["definition"])
    cli.out.show({"name": name, "next_ms": slots}, lambda: _print_slots(cli, timing, slots))


async def _pause(cli: Cli, name: NameArgument) -> None:
    """Pause a schedule."""
    async with cli.client() as client:
        is_new = await client.schedules.pause(name)
    cli.out.print_result(f"{'paused' if is_new else 'already paused'}: {name}", {"paused": name})


async def _resume(cli: Cli, name: NameArgument) -> None:
    """Resume a schedule at its next run time. Runs missed while it was paused are skipped."""
    async with cli.client() as client:
        was_paused = await client.schedules.resume(name)
    cli.out.print_result(
        f"{'resumed' if was_paused else 'was not paused'}: {name}", {"resumed": name}
    )


async def _run(cli: Cli, name: NameArgument) -> None:
    """Run a schedule once now. Its next run, last run and count of runs are unchanged."""
    async with cli.client() as client:
        await client.schedules.run(name)
    cli.out.print_result(f"done: {name}", {"name": name, "done": 1})


async def _backfill(
    cli: Cli,
    name: NameArgument,
    first: Annotated[
        str, typer.Option("--from", help="Start of the period: a time, or an age such as 7d.")
    ],
    last: Annotated[
        str | None, typer.Option("--to", help="End of the period, exclusive. Default: now.")
    ] = None,
) -> None:
    """Run a schedule once for each of its run times in a past period."""
    from_ms, to_ms = _parse_past_time(first), None if last is None else _parse_past_time(last)
    async with cli.client() as client:
        done = await client.schedules.backfill(name, from_ms, to_ms)
    cli.out.print_result(f"done {done} times: {name}", {"name": name, "done": done})


async def _remove(cli: Cli, name: NameArgument) -> None:
    """Delete a schedule."""
    async with cli.client() as client:
        await client.schedules.remove(name)
    cli.out.print_result(f"removed: {name}", {"removed": name})


async def _zone_data(cli: Cli) -> dict[str, str]:
    """Return the time zone data version of each node that responds."""
    responses = await request_all(cli, "status")
    reached = [response for response in responses if not isinstance(response, TremulaError)]
    return {node["node"]: node["time_zone_data"] for node in reached}


def _format_zone_data(by_node: dict[str, str]) -> str | None:
    if not by_node:  # for example, the caller lacks `observe`
        return None
    if len(versions := set(by_node.values())) == 1:
        return versions.pop()
    listed = ", ".join(f"{node} has {version}" for node, version in sorted(by_node.items()))
    return f"{listed}: the leader's version applies"


def _job_option(text: str) -> tuple[str, object]:
    """Parse `NAME=VALUE`. The name decides the type, so that a tenant can be called 42."""
    name, equals, value = text.partition("=")
    name = name.replace("-", "_")
    if not equals or name not in JobOptions.__optional_keys__:
        hint = did_you_mean(name, sorted(JobOptions.__optional_keys__)) if equals else ""
        raise typer.BadParameter(f"--job-option: expected one like expires=1h, got {text!r}{hint}")
    if name in ("backoff", "tags"):
        return name, value.split(",")
    if (name, value) == ("unique", "true"):
        return name, True
    is_numeric = name in ("priority", "concurrency", "max_attempts")
    return name, int(value) if is_numeric and value.removeprefix("-").isdecimal() else value


def _submission(job: str, data: bytes, options: dict[str, Any]) -> effects.Effect:
    try:
        return effects.submit(
            *split_target(job), data, content_type=content_type_of(data), **options
        )
    except ValueError as problem:
        raise typer.BadParameter(f"--job: {problem}") from None


def _timing(name: str, when: str, zone: str) -> Timing:
    """Parse the timing locally, so that one that never fires is rejected before any request."""
    try:
        return parse({"when": when, "zone": check_zone(zone)}, name)
    except ValueError as problem:
        raise typer.BadParameter(str(problem)) from None


def _print_slots(cli: Cli, timing: Timing, slots: list[int]) -> None:
    rows = [
        (_format_local_time(slot, timing), _format_time(slot, UTC), dst_remark(timing, slot) or "")
        for slot in slots
    ]
    cli.out.table((timing.zone, "UTC", "note"), rows)


def _row(found: dict[str, Any]) -> list[object]:
    timing = from_stored(found["definition"])
    return [
        found["name"],
        _format_timing(timing),
        _format_local_time(found["slot_ms"], timing),
        found["fired"],
        _state(found),
        _format_local_time(found["last_ms"], timing),
        timing.zone,
        found["skipped"],
    ]


def _format_effect(kind: str, arguments: list[Any]) -> str:
    if kind == "job.submit":
        return f"submit {arguments[0]}/{arguments[1]}"
    return f"{kind} {arguments[0]}"


def _format_timing(timing: Timing) -> str:
    if timing.every_ms is not None:
        return f"every {format_duration(timing.every_ms)}"
    return timing.cron or "once"


def _state(found: dict[str, Any]) -> str:
    if found["is_paused"]:
        return "paused"
    if found["slot_ms"] is None:
        return "over"
    return "failed" if found["failures"] else "waits"


def _format_local_time(instant_ms: int | None, timing: Timing) -> str | None:
    return None if instant_ms is None else _format_time(instant_ms, zone_data.load(timing.zone))


def _format_time(instant_ms: int, zone: Any) -> str:
    return datetime.fromtimestamp(instant_ms / 1000, zone).strftime("%a %Y-%m-%d %H:%M:%S")


def _parse_past_time(text: str) -> int:
    found = parse_time(text)
    if found is None or found > time.time() * 1000:
        raise typer.BadParameter(f"expected a time in the past, got {quote_with_cause(text)}")
    return found


COMMANDS = {
    "schedule add": _add,
    "schedule list": _list,
    "schedule show": _show,
    "schedule next": _next,
    "schedule pause": _pause,
    "schedule resume": _resume,
    "schedule run": _run,
    "schedule backfill": _backfill,
    "schedule remove": _remove,
    "schedule import": import_crontab,
}
