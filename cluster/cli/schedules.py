"""`cluster schedule ...`: what happens at a time, once for the whole cluster."""

from __future__ import annotations

import time
from datetime import UTC, datetime
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import typer

from cluster.cli.crontab import import_crontab
from cluster.cli.kv import value_bytes
from cluster.cli.members import ask_all
from cluster.cli.publish import content_type_of
from cluster.cli.quantities import duration_option
from cluster.cli.session import Cli, online
from cluster.cli.times import parse_time
from cluster.cli.zones import check_zone
from cluster.errors import TremulaError
from hooks import effects
from hooks.jobs.options import target
from hooks.schedules.firing import LATEST, MISSED
from hooks.schedules.timing import Timing, parse, remark, stored
from pubsub.durations import show_duration

SHOWN: int = 5
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="As `schedule list` shows it.")]


def register(app: typer.Typer) -> None:
    """Add the commands."""
    group = typer.Typer(
        no_args_is_help=True, help="What happens at a time, once for the whole cluster."
    )
    online(group, "add")(_add)
    online(group, "list")(_list)
    online(group, "show")(_show)
    online(group, "next")(_next)
    online(group, "pause")(_pause)
    online(group, "resume")(_resume)
    online(group, "run")(_run)
    online(group, "backfill")(_backfill)
    online(group, "remove")(_remove)
    online(group, "import")(import_crontab)
    app.add_typer(group, name="schedule")


async def _add(
    cli: Cli,
    name: Annotated[str, typer.Argument(help="Adding it again changes it.")],
    when: Annotated[
        str,
        typer.Argument(
            help="'0 2 * * *' or @daily (cron), 10m (every ten minutes), 2026-12-24T18:00 (once)."
        ),
    ],
    publish: Annotated[str | None, typer.Option("--publish", help="To this topic.")] = None,
    put: Annotated[str | None, typer.Option("--put", help="Write this key.")] = None,
    job: Annotated[
        str | None, typer.Option("--job", metavar="QUEUE/NAME", help="Submit this job.")
    ] = None,
    payload: Annotated[
        str, typer.Option("--payload", help="Of the event or the job, or the value.")
    ] = "",
    key: Annotated[str | None, typer.Option("--key", help="Of the event or the job.")] = None,
    zone: Annotated[str, typer.Option("--zone", help="Like Europe/Riga.")] = "UTC",
    jitter: Annotated[
        int | None, duration_option("--jitter", help="Later by up to so long, so that not all do.")
    ] = None,
    excluded: Annotated[
        list[str] | None, typer.Option("--except", help="Not on this day; repeatable.")
    ] = None,
    times: Annotated[
        int | None, typer.Option("--times", min=1, help="So often, then never.")
    ] = None,
    missed: Annotated[
        str, typer.Option("--missed", help="What was missed: the latest one, all, or none.")
    ] = LATEST,
    pause_after: Annotated[
        int | None, typer.Option("--pause-after", min=1, help="So many failures in a row.")
    ] = None,
) -> None:
    """Publish an event, write a key or submit a job, at a time or again and again."""
    if [publish, put, job].count(None) != 2:
        raise typer.BadParameter("give --publish TOPIC or --put KEY or --job QUEUE/NAME")
    if missed not in MISSED:
        raise typer.BadParameter(f"--missed: one of {', '.join(MISSED)}")
    timing = _timing(when, zone)
    data = value_bytes(payload, None)
    if publish is not None:
        effect = effects.publish(publish, data, key=key, content_type=content_type_of(data))
    elif job is not None:
        effect = _submission(job, data, key)
    else:
        effect = effects.put(put or "", data)
    async with cli.client() as client:
        is_new = await client.schedules.add(
            name,
            when,
            effect,
            zone=zone,
            jitter_ms=jitter,
            excluded=excluded or [],
            times=times,
            missed=missed,
            pause_after=pause_after,
        )
        slots = await client.schedules.next(name)
    told = {"name": name, "new": is_new, "next_ms": slots}
    cli.out.say(f"{'added' if is_new else 'changed'}: {name}", told)
    if not cli.out.as_json:
        _print_slots(cli, timing, slots)


async def _list(cli: Cli) -> None:
    """List schedules, and when each fires next."""
    async with cli.client() as client:
        found = await client.schedules.list()
    columns = ("name", "when", "next", "fired", "state", "last", "zone", "skipped")
    cli.out.show({"schedules": found}, lambda: cli.out.table(columns, map(_row, found)))
    if not found:
        cli.out.note("there are none; `cluster schedule add` makes one")


async def _show(cli: Cli, name: NameArgument) -> None:
    """Show all that is known of a schedule."""
    async with cli.client() as client:
        found = await client.schedules.info(name)
    found["time_zone_data"] = await _zone_data(cli)
    definition = found["definition"]
    timing = stored(definition)
    facts = [
        ("name", name),
        ("when", _when(timing)),
        ("zone", timing.zone),
        ("does", [_deed(*effect) for effect in definition["effects"]]),
        ("state", _state(found)),
        ("next", _moment(found["slot_ms"], timing)),
        ("last", _moment(found["last_ms"], timing)),
        ("fired", found["fired"]),
        ("skipped", found["skipped"]),
        ("error", found["error"]),
        ("in the name of", found["actor"]),
        ("in files of", found["files"]),
        ("time-zone data", _told(found["time_zone_data"])),
    ]
    cli.out.show(found, lambda: cli.out.facts(facts))


async def _next(
    cli: Cli,
    name: NameArgument,
    count: Annotated[int, typer.Option("--count", min=1, max=1000, help="So many.")] = SHOWN,
) -> None:
    """Show when a schedule fires next, in its zone and in UTC."""
    async with cli.client() as client:
        found = await client.schedules.info(name)
        slots = await client.schedules.next(name, count)
    timing = stored(found["definition"])
    cli.out.show({"name": name, "next_ms": slots}, lambda: _print_slots(cli, timing, slots))


async def _pause(cli: Cli, name: NameArgument) -> None:
    """Let nothing happen until it is resumed."""
    async with cli.client() as client:
        is_new = await client.schedules.pause(name)
    cli.out.say(f"{'paused' if is_new else 'was paused already'}: {name}", {"paused": name})


async def _resume(cli: Cli, name: NameArgument) -> None:
    """Go on with the next time from now; what passed meanwhile is passed."""
    async with cli.client() as client:
        was_paused = await client.schedules.resume(name)
    cli.out.say(f"{'resumed' if was_paused else 'was not paused'}: {name}", {"resumed": name})


async def _run(cli: Cli, name: NameArgument) -> None:
    """Do now what the schedule does; what comes next stays."""
    async with cli.client() as client:
        await client.schedules.run(name)
    cli.out.say(f"done: {name}", {"name": name, "done": 1})


async def _backfill(
    cli: Cli,
    name: NameArgument,
    first: Annotated[str, typer.Option("--from", help="A time, or an age like 7d.")],
    last: Annotated[
        str | None, typer.Option("--to", help="Up to before this; default: now.")
    ] = None,
) -> None:
    """Do what the schedule would have done in a time that is over, once for each slot."""
    from_ms, to_ms = _past(first), None if last is None else _past(last)
    async with cli.client() as client:
        done = await client.schedules.backfill(name, from_ms, to_ms)
    cli.out.say(f"done {done} times: {name}", {"name": name, "done": done})


async def _remove(cli: Cli, name: NameArgument) -> None:
    """Remove a schedule."""
    async with cli.client() as client:
        await client.schedules.remove(name)
    cli.out.say(f"removed: {name}", {"removed": name})


async def _zone_data(cli: Cli) -> dict[str, str]:
    """What each node has that answers."""
    answers = await ask_all(cli, "status")
    reached = [answer for answer in answers if not isinstance(answer, TremulaError)]
    return {node["node"]: node["time_zone_data"] for node in reached if "time_zone_data" in node}


def _told(zone_data: dict[str, str]) -> str:
    if len(versions := set(zone_data.values())) == 1:
        return versions.pop()
    listed = ", ".join(f"{node} has {version}" for node, version in sorted(zone_data.items()))
    return f"{listed}: that of the leader counts"


def _submission(job: str, data: bytes, key: str | None) -> effects.Effect:
    try:
        return effects.submit(*target(job), data, content_type=content_type_of(data), key=key)
    except ValueError as problem:
        raise typer.BadParameter(f"--job: {problem}") from None


def _timing(when: str, zone: str) -> Timing:
    """What would never fire is refused before anybody is asked."""
    try:
        return parse({"when": when, "zone": check_zone(zone)})
    except ValueError as problem:
        raise typer.BadParameter(str(problem)) from None


def _print_slots(cli: Cli, timing: Timing, slots: list[int]) -> None:
    rows = [(_moment(slot, timing), _utc(slot), remark(timing, slot) or "") for slot in slots]
    cli.out.table((timing.zone, "UTC", "note"), rows)


def _row(found: dict[str, Any]) -> list[object]:
    timing = stored(found["definition"])
    return [
        found["name"],
        _when(timing),
        _moment(found["slot_ms"], timing),
        found["fired"],
        _state(found),
        _moment(found["last_ms"], timing),
        timing.zone,
        found["skipped"],
    ]


def _deed(kind: str, arguments: list[Any]) -> str:
    if kind == "job.submit":
        return f"submit {arguments[0]}/{arguments[1]}"
    return f"{kind} {arguments[0]}"


def _when(timing: Timing) -> str:
    if timing.every_ms is not None:
        return f"every {show_duration(timing.every_ms)}"
    return timing.cron or "once"


def _state(found: dict[str, Any]) -> str:
    if found["is_paused"]:
        return "paused"
    if found["slot_ms"] is None:
        return "over"
    return "failed" if found["failures"] else "waits"


def _moment(instant_ms: int | None, timing: Timing) -> str | None:
    return None if instant_ms is None else _shown(instant_ms, ZoneInfo(timing.zone))


def _utc(instant_ms: int) -> str:
    return _shown(instant_ms, UTC)


def _shown(instant_ms: int, zone: Any) -> str:
    return datetime.fromtimestamp(instant_ms / 1000, zone).strftime("%a %Y-%m-%d %H:%M:%S")


def _past(text: str) -> int:
    found = parse_time(text)
    if found is None or found > time.time() * 1000:
        raise typer.BadParameter(f"a time that is over is needed, got {text!r}")
    return found
