"""`cluster event replay ...`: deliver a range of the log to a group again."""

from contextlib import aclosing
from typing import Annotated, Any

import trio
import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.output import cells_of
from cluster.cli.console.times import parse_time
from cluster.cli.framework.session import Cli, Wide
from cluster.core.system.terminal import count_of
from tremula.client import TrioClient
from tremula.client.api.events.event_store import EventFilter
from tremula.errors import Forbidden, HistoryChanged
from tremula.events.topics import validate_pattern
from tremula.values.timestamps import quote_with_cause

# The title of each column, and its field.
COLUMNS = {
    "id": "id", "group": "group", "state": "state", "from": "from_revision", "to": "to_revision",
    "next": "next_revision", "emitted": "emitted", "pattern": "pattern", "key": "key",
    "rate": "rate_per_s", "by": "actor",
}  # fmt: skip
POLL_INTERVAL_S = 0.5
EARLIEST = "earliest"
RETENTION_HINT = "Retention may have removed the events. See `cluster retention list`."

POSITION_HELP = "A revision, a time (2026-01-31T12:00) or an age (10m)."


ReplayRate = Annotated[
    int | None, typer.Option("--rate", min=1, help="Maximum events per second. Default: no limit.")
]
ReplayKey = Annotated[str | None, typer.Option("--key", help="Replay only events with this key.")]
ReplayWait = Annotated[bool, typer.Option("--wait", help="Wait until the replay has finished.")]


async def _replay(
    cli: Cli,
    group: Annotated[str, typer.Argument(help="Name of a consumer group.")],
    start: Annotated[
        str, typer.Option("--from", help=f'Start of the range. {POSITION_HELP} Or "earliest".')
    ],
    end: Annotated[
        str | None, typer.Option("--to", help=f"End of the range. {POSITION_HELP} Default: now.")
    ] = None,
    pattern: Annotated[
        str | None,
        typer.Option("--pattern", help="Replay only topics that also match this pattern."),
    ] = None,
    key: ReplayKey = None,
    rate: ReplayRate = None,
    wait: ReplayWait = False,
) -> None:
    """Deliver past events to a group again, marked as replayed. Its position is unchanged.

    For a handler, use `cluster hook replay`. For events that have failed, use
    `cluster dlq redrive`.
    """
    if pattern is not None and (problem := validate_pattern(pattern)):
        raise typer.BadParameter(problem)
    given = {"pattern": pattern, "key": key, "rate_per_s": rate}
    options = {name: value for name, value in given.items() if value is not None}
    async with cli.client() as client:
        first = await revision_at(client, start, "--from")
        # For a time, the range ends at the last event before it.
        last = None if end is None else await revision_at(client, end, "--to", before=True)
        if last is not None and last < first:
            raise Failure("there are no events between --from and --to", hint=RETENTION_HINT)
        await check_retained(cli, client, group, start, (first, last), pattern=pattern, key=key)
        replay_id = await client.request("replay.start", [group, first, last, options or None])
        found = await wait_for_replay(cli, client, replay_id) if wait else None
    if found is None:
        cli.out.print_result(
            f"replay {replay_id} of group {group}", {"id": replay_id, "group": group}
        )
        return
    cli.out.print_result(
        f"replay {replay_id} {found['state']}: {count_of(found['emitted'], 'event')}", found
    )


async def _list(cli: Cli, wide: Wide = False) -> None:
    """List running and recently finished replays."""
    replays = await cli.request("replay.list")
    rows = (cells_of(each, COLUMNS.values()) for each in replays)
    cli.out.show_table({"replays": replays}, tuple(COLUMNS), rows, wide=wide)
    if not replays:
        cli.out.note("no replays")


async def _cancel(
    cli: Cli,
    replay_id: Annotated[
        int, typer.Argument(metavar="ID", help="Replay ID, as shown by `event replays`.")
    ],
) -> None:
    """Cancel a replay. Events that were already delivered are not affected."""
    was_running = await cli.request("replay.cancel", [replay_id])
    sentence = "cancelled" if was_running else "the replay had already finished"
    cli.out.print_result(sentence, {"id": replay_id, "cancelled": was_running})


async def wait_for_replay(cli: Cli, client: TrioClient, replay_id: int) -> dict[str, Any]:
    reported = 0
    began = trio.current_time()
    while True:
        replays = await client.request("replay.show", [replay_id])
        found = next((replay for replay in replays if replay["id"] == replay_id), None)
        if found is None:
            raise Failure(f"replay {replay_id} is gone: its group was removed")
        if found["state"] != "running":
            return dict(found)
        if found["emitted"] != reported:
            reported = found["emitted"]
            cli.out.note(f"{reported} events, at revision {found['next_revision']}")
        # The pauses double, so that a short replay does not take a whole interval.
        await trio.sleep(min(trio.current_time() - began, POLL_INTERVAL_S))


async def check_retained(
    cli: Cli,
    client: TrioClient,
    group: str,
    start: str,
    position: tuple[int, int | None],
    *,
    pattern: str | None = None,
    key: str | None = None,
) -> None:
    """Warn if retention removed part of a replay range, and fail if it removed all of it.

    `start` is the user's argument. "earliest" asks only for what is left, so it is not checked.
    """
    if start == EARLIEST:
        return
    first, last = position
    wanted = pattern or (await client.group(group).describe())["pattern"]
    # A time was resolved to the first event that is left. If retention has removed the event before
    # that one, it may have been in the range too.
    requested = first if start.isdigit() else max(1, first - 1)
    try:
        kept = await client.request("events.kept", [requested, wanted])
    except HistoryChanged, Forbidden:
        return  # a revision that a restore skipped, or a token for some keys only
    if kept <= requested:
        return
    gone = f"retention removed events of {wanted} before revision {kept}"
    pages = client.every_event(
        limit=1, pattern=wanted, key=key, from_revision=first, to_revision=last
    )
    async with aclosing(pages):
        async for page in pages:
            if page.events:
                left = page.events[0].revision
                cli.out.note(f"{gone}; the range now starts at {left}")
                return
    raise Failure(f"the whole range is gone: {gone}")


async def revision_at(client: TrioClient, text: str, option: str, *, before: bool = False) -> int:
    """Resolve a log position to a revision.

    A time resolves to the first event from then on, or with `before` to the last event up to then.
    """
    if text == EARLIEST and not before:
        return 1
    if text.isascii() and text.isdigit() and int(text) >= 1:
        return int(text)
    wall_ms = parse_time(text, is_end=before)
    if wall_ms is None:
        raise typer.BadParameter(f"{option}: {POSITION_HELP} Got {quote_with_cause(text)}")
    bounds: EventFilter = {"to_ms": wall_ms} if before else {"from_ms": wall_ms}
    async with aclosing(client.every_event(limit=1, descending=before, **bounds)) as pages:
        async for page in pages:
            if page.events:  # an empty page is not necessarily the last
                return page.events[0].revision
    when = "before" if before else "since"
    raise Failure(f"{option}: there is no event {when} {text}", hint=RETENTION_HINT)


COMMANDS = {"event replay": _replay, "event replays": _list, "event replay-cancel": _cancel}
