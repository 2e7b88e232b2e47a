"""`cluster group ...`: manage consumer groups and consume their events."""

from typing import Annotated, Any

import typer

from cluster.cli.console.quantities import duration_option, durations_option, with_durations
from cluster.cli.framework.event_output import cluster_id_of, show_event
from cluster.cli.framework.force import Force, check_move
from cluster.cli.framework.names import GroupName
from cluster.cli.framework.paging import After, Limit, Search, note_next_page
from cluster.cli.framework.patterns import PatternArgument, check_pattern, warn_if_unmatched
from cluster.cli.framework.session import Cli, Wide
from cluster.cli.framework.start_position import START_HELP, Count, Start, parse_start
from cluster.core.system.terminal import count_of
from hooks.configuration.definition import handler_of
from tremula.events.topics import validate_name
from tremula.limits.events import PARTITIONS_MAX
from tremula.values.units import as_duration

COLUMNS = (
    "group", "mode", "pattern", "members", "lag", "in_hand", "completed", "dead_letters", "paused",
    "held",
)  # fmt: skip
MODES = ("partitioned", "competing")


async def _create(
    cli: Cli,
    name: GroupName,
    pattern: PatternArgument,
    mode: Annotated[
        str,
        typer.Option(
            "--mode",
            help="partitioned (ordered per key) or competing (any member takes any event).",
        ),
    ] = "partitioned",
    start: Start = "latest",
    partitions: Annotated[
        int | None,
        typer.Option(
            "--partitions",
            min=1,
            max=PARTITIONS_MAX,
            help="Number of partitions, a power of two. It cannot be changed later.",
        ),
    ] = None,
    version: Annotated[
        int,
        typer.Option(
            "--version",
            min=0,
            help="Definition version. Raise it to change the pattern or options.",
        ),
    ] = 0,
    lease_ms: Annotated[
        int | None,
        duration_option("--lease", help="Competing mode: time allowed for handling an event."),
    ] = None,
    max_deliveries: Annotated[
        int | None,
        typer.Option(
            "--max-deliveries", help="Competing mode: deliveries before an event is dead-lettered."
        ),
    ] = None,
    backoff_ms: Annotated[
        Any,
        durations_option(
            "--backoff", help="Competing mode: delays between deliveries, such as 100ms,1s,10s."
        ),
    ] = None,
    max_in_flight: Annotated[
        int | None,
        typer.Option("--max-in-flight", help="Competing mode: maximum events leased at once."),
    ] = None,
    ordered: Annotated[
        bool, typer.Option("--ordered", help="Competing mode: deliver one event per key at a time.")
    ] = False,
    cooldown_ms: Annotated[
        int | None,
        duration_option(
            "--cooldown", help="Partitioned mode: minimum time between partition moves."
        ),
    ] = None,
    unprotected: Annotated[
        bool,
        typer.Option(
            "--unprotected", help="Let retention remove events that this group has not read."
        ),
    ] = False,
) -> None:
    """Create a consumer group, or replace its whole definition with a higher --version."""
    if problem := validate_name(name, "group"):
        raise typer.BadParameter(problem)
    if mode not in MODES:
        raise typer.BadParameter(f"--mode must be {' or '.join(MODES)}, got {mode!r}")
    known = check_pattern(pattern)
    async with cli.client() as client:
        floor = await client.group(name).create(
            pattern,
            mode=mode,
            start=parse_start(start),
            partitions=partitions,
            version=version,
            protected=False if unprotected else None,
            cooldown=as_duration(cooldown_ms),
            lease=as_duration(lease_ms),
            max_deliveries=max_deliveries,
            backoff=None if backoff_ms is None else [f"{ms}ms" for ms in backoff_ms],
            max_in_flight=max_in_flight,
            ordered=True if ordered else None,
        )
        await warn_if_unmatched(cli.out, client, known)
    cli.out.print_result(f"{name} reads from revision {floor + 1}", _position(name, floor))


async def _list(
    cli: Cli, wide: Wide = False, search: Search = None, after: After = None, limit: Limit = None
) -> None:
    """List consumer groups, including those of handlers, with their lag and dead letters."""
    async with cli.client() as client:
        found = await client.groups(after or "", limit, search=search)
    rows = [summary(group) for group in found]
    cli.out.show_table(
        {"groups": rows},
        COLUMNS,
        ([row[name] for name in COLUMNS] for row in rows),
        first=("group", "lag", "members", "dead_letters", "pattern"),
        wide=wide,
    )
    if not rows:
        cli.out.note("no groups; create one with `cluster group create NAME PATTERN`")
    note_next_page(cli.out, found, "name", limit)


async def _describe(cli: Cli, name: GroupName) -> None:
    """Show a group's options, members, and partitions or leases."""
    async with cli.client() as client:
        group = await client.group(name).describe()
    row = summary(group)

    def print_text() -> None:
        settings = {key: value for key, value in group["settings"].items() if key != "mode"}
        facts = {name: value for name, value in row.items() if name != "dead_letters"}  # duplicate
        cli.out.print_fields([*facts.items(), ("version", group["version"])])
        cli.out.line("\noptions")
        cli.out.print_fields(with_durations(settings).items())
        competing = group.get("competing")
        tables = [("members", group["members"])]
        if competing is None:
            tables.append(("partitions", group["partitions"]))
        else:
            tables.append(("leases", competing["leases"]))
        for title, rows in tables:
            if rows:
                cli.out.line(f"\n{title}")
                cli.out.table(tuple(rows[0]), [list(each.values()) for each in rows])

    cli.out.show(row | group, print_text)
    if group["held"]:
        cli.out.note(f"held: its handler is disabled; {_enable_command(name)} resumes it")


async def _consume(
    cli: Cli,
    name: GroupName,
    member: Annotated[
        str | None,
        typer.Option("--member", help="Member name. Takes over from a process with the same name."),
    ] = None,
    count: Count = None,
    prefetch: Annotated[
        int | None, typer.Option("--prefetch", min=2, help="Maximum unacknowledged events.")
    ] = None,
) -> None:
    """Join a group, then print and acknowledge each event until Ctrl-C."""
    seen = 0
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        group = await client.group(name).describe()
        if group["paused"]:
            cli.out.note(f"{name} is paused: `cluster group resume {name}` resumes it")
        wanted = prefetch or (min(count, 1000) + 1 if count else None)
        async with client.group(name).consume(member, prefetch=wanted) as deliveries:
            async for delivery in deliveries:
                show_event(cli.out, delivery.event, cluster_id)
                if not cli.out.as_json and (delivery.attempt > 1 or delivery.replayed):
                    how = "replayed" if delivery.replayed else f"attempt {delivery.attempt}"
                    cli.out.note(f"  {delivery.revision}: {how}")
                seen += 1
                if seen == count:
                    await delivery.ack()
                    return


async def _pause(cli: Cli, name: GroupName) -> None:
    """Pause delivery to a group. Events in flight can still be acknowledged."""
    async with cli.client() as client:
        await client.group(name).pause()
    cli.out.print_result(f"{name} is paused", {"group": name, "paused": True})


async def _resume(cli: Cli, name: GroupName) -> None:
    """Resume delivery to a paused group."""
    async with cli.client() as client:
        is_held = (await client.group(name).describe())["held"]
        await client.group(name).resume()
    cli.out.print_result(
        f"{name} is no longer paused" if is_held else f"{name} is resumed",
        {"group": name, "paused": False, "held": is_held},
    )
    if is_held:
        cli.out.note(
            f"delivery is still held: its handler is disabled; {_enable_command(name)} resumes it"
        )


async def _seek(
    cli: Cli,
    name: GroupName,
    start: Annotated[str, typer.Argument(help=START_HELP)],
    force: Force = False,
) -> None:
    """Move a group to another log position. Deliveries in flight become invalid."""
    position = parse_start(start)
    async with cli.client() as client:
        if not force:
            await check_move(client, name, position)
        floor = await client.group(name).seek(position)
    cli.out.print_result(f"{name} reads from revision {floor + 1}", _position(name, floor))


async def _skip(
    cli: Cli,
    name: GroupName,
    revision: Annotated[int, typer.Argument(min=1, help="Revision of the event.")],
) -> None:
    """Mark one event as completed without handling it."""
    async with cli.client() as client:
        skipped = await client.group(name).skip(revision)
    words = "is skipped" if skipped else "was already completed"
    cli.out.print_result(f"event {revision} {words}", {"group": name, "skipped": bool(skipped)})


async def _dismiss(cli: Cli, name: GroupName) -> None:
    """Stop `cluster doctor` from failing for the events that a group has lost to retention."""
    async with cli.client() as client:
        lost = await client.request("group.dismiss", [name])
    text = f"{name}: the loss of {count_of(lost, 'event')} is dismissed"
    cli.out.print_result(text if lost else f"{name} has no loss", {"group": name, "events": lost})


async def _delete(cli: Cli, name: GroupName, force: Force = False) -> None:
    """Delete a group with its position and dead letters. It no longer holds back retention."""
    async with cli.client() as client:
        if not force:
            await check_move(client, name, "latest")
        await client.group(name).delete()
    cli.out.print_result(f"{name} is deleted", {"group": name, "deleted": True})


def _position(name: str, floor: int) -> dict[str, Any]:
    """Describe a group's position.

    `floor` is the last completed revision, kept for compatibility.
    """
    return {"group": name, "revision": floor + 1, "floor": floor}


def summary(group: dict[str, Any]) -> dict[str, Any]:
    """Summarize a group as one table row."""
    competing = group.get("competing") or {}
    return {
        "group": group["name"],
        "mode": group["mode"],
        "pattern": group["pattern"],
        "members": len(group["members"]),
        "lag": group["lag"],
        "in_hand": competing.get("in_flight"),
        "completed": group["completed"],
        "dead_letters": group["dead_held"],  # kept for compatibility
        "dead_letters_held": group["dead_held"],
        "dead_letters_ever": group["dead"],
        "paused": group["paused"],
        "held": group["held"],
    }


def _enable_command(group: str) -> str:
    return f"`cluster hook enable {handler_of(group)}`"


COMMANDS = {
    "group create": _create,
    "group list": _list,
    "group describe": _describe,
    "group consume": _consume,
    "group pause": _pause,
    "group resume": _resume,
    "group seek": _seek,
    "group skip": _skip,
    "group dismiss": _dismiss,
    "group delete": _delete,
}
