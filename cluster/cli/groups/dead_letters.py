"""`cluster dlq ...`: inspect, edit, redrive and purge dead letters.

A *dead letter* is an event that a consumer group has given up on. To *redrive* it is to deliver it
again. It is *superseded* if the group has since handled a later event of its key.
"""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Brief
from cluster.cli.console.times import show_time
from cluster.cli.events.publish import parse_headers
from cluster.cli.framework.event_output import cluster_id_of, event_line
from cluster.cli.framework.files import OutputFile, Payload, PayloadFile, open_output, value_bytes
from cluster.cli.framework.own_grants import has_action, has_grant
from cluster.cli.framework.paging import AllResults, MaxResults, take
from cluster.cli.framework.session import Cli, Wide
from cluster.cli.jobs import print_attempts
from cluster.cli.jobs.leftovers import Leftovers
from cluster.core.access.group_permissions import need_for_name
from cluster.core.machine.access.grants import Need
from hooks.configuration.definition import GROUP_PREFIX, handler_of
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from tremula.client import TrioClient
from tremula.client.api.results import event_from_wire
from tremula.errors import Forbidden, Rejected
from tremula.events.event import Event, PublishedData
from tremula.events.publisher import cloud_event
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.values import exact_json

COLUMNS = (
    "revision", "topic", "key", "original", "attempts", "redrives", "died", "error",
)  # fmt: skip
LIST_DEFAULT = 100
_NUMBER = re.compile(r"[0-9a-f]*[0-9][0-9a-f]*")  # a decimal or hexadecimal number
DEAD_LETTERS_PER_REQUEST = 100  # dead letters per redrive or purge request

GroupArgument = Annotated[str, typer.Argument(help="Name of a consumer group, handler or queue.")]
RevisionArgument = Annotated[
    int, typer.Argument(help="Revision of the dead letter, as shown by `dlq list`.")
]
RevisionsArgument = Annotated[
    list[int] | None, typer.Argument(help="Revisions of dead letters, as shown by `dlq list`.")
]
All = Annotated[bool, typer.Option("--all", help="Select all dead letters of the group.")]
WithError = Annotated[
    str | None, typer.Option("--error", help="Select dead letters whose error contains this text.")
]


async def _list(
    cli: Cli,
    group: GroupArgument,
    limit: MaxResults = LIST_DEFAULT,
    every: AllResults = False,
    by_error: Annotated[
        bool,
        typer.Option("--by-error", help="Count all dead letters by error instead of listing them."),
    ] = False,
    wide: Wide = False,
) -> None:
    """List the dead letters of a group, handler or queue."""
    async with cli.client() as client:
        group = await _resolve_group(client, group)
        async with aclosing(_iter_dead_letters(client, group)) as found:
            if by_error:
                await _list_errors(cli, group, found)
                return
            letters, more = await take(found, None if every else limit)
    cli.out.show_table(
        {"letters": letters, "more": more},
        COLUMNS,
        map(_row, letters),
        first=("revision", "topic", "key", "error"),
        wide=wide,
    )
    if more:
        cli.out.note(f"showing the first {limit}; use --all to show the rest")
    if superseded := [letter["revision"] for letter in letters if letter["superseded"]]:
        cli.out.note(f"superseded by later events of their keys: {_abbreviate(superseded)}")
    if not letters:
        cli.out.note(f'group "{group}" has no dead letters')


async def _list_errors(cli: Cli, group: str, letters: AsyncGenerator[dict[str, Any]]) -> None:
    """Count dead letters by error. Errors that differ only in numbers count as one."""
    errors: dict[str, dict[str, Any]] = {}
    async for letter in letters:
        line = letter["error"].partition("\n")[0]
        known = errors.setdefault(
            _NUMBER.sub("0", line),
            {"letters": 0, "first_ms": letter["wall_ms"], "example": letter["revision"]},
        )
        known |= {"letters": known["letters"] + 1, "last_ms": letter["wall_ms"], "error": line}
    found = sorted(errors.values(), key=lambda each: -each["letters"])
    rows = [
        [each["letters"], each["example"], show_time(each["last_ms"]), Brief(each["error"])]
        for each in found
    ]
    titles = ("letters", "example", "last died", "error")
    cli.out.show_table({"errors": found}, titles, rows)
    if found:
        cli.out.note(
            f"`cluster dlq redrive {group} --error TEXT` redrives those whose error contains TEXT"
        )
    else:
        cli.out.note(f'group "{group}" has no dead letters')


async def _show(
    cli: Cli,
    group: GroupArgument,
    revision: RevisionArgument,
    raw: Annotated[bool, typer.Option("--raw", help="Print only the payload bytes.")] = False,
) -> None:
    """Show a dead letter with its event and the error and output of each attempt."""
    async with cli.client() as client:
        group = await _resolve_group(client, group)
        letter, event = await _get_dead_letter(client, group, revision)
        cluster_id = await cluster_id_of(cli, client)
    if raw and not cli.out.as_json:
        cli.out.raw(_user_data(group, letter, event)[0])
        return

    def print_text() -> None:
        cli.out.print_fields((name, value) for name, value in letter.items() if value is not None)
        if event is not None:
            cli.out.line(f"\n{event_line(event)}")
        print_attempts(cli.out, failures)

    failures = letter.pop("failures")
    shown = None if event is None else cloud_event(event, cluster_id)
    cli.out.show({**letter, "failures": failures, "event": shown}, print_text)
    if event is None:
        cli.out.note("retention removed its event, so it can only be purged", style="yellow")


async def _edit(
    cli: Cli,
    group: GroupArgument,
    revision: RevisionArgument,
    payload: Payload = None,
    file: PayloadFile = None,
    content_type: Annotated[
        str | None, typer.Option("--content-type", help="New content type. Default: unchanged.")
    ] = None,
    header: Annotated[
        list[str] | None,
        typer.Option(
            "--header", help="Set one header as NAME=VALUE, or remove it with NAME=. Repeatable."
        ),
    ] = None,
) -> None:
    """Change the payload that a redrive delivers. The event in the log is not changed."""
    data = value_bytes(payload, file)
    headers = parse_headers(header)
    async with cli.client() as client:
        group = await _resolve_group(client, group)
        letter, event = await _get_dead_letter(client, group, revision)
        _, old_type, old_headers = _user_data(group, letter, event)
        kept = {name: text for name, text in (old_headers or {}).items() if name not in headers}
        merged = kept | {name: text for name, text in headers.items() if text}
        arguments = [group, revision, data, content_type or old_type, merged or None]
        await client.request("dlq.edit", arguments)
    cli.out.print_result(
        f"edited: `cluster dlq redrive {group} {revision}` delivers it again",
        {"group": group, "revision": revision, "size_bytes": len(data)},
    )


async def _redrive(
    cli: Cli,
    group: GroupArgument,
    revisions: RevisionsArgument = None,
    every: All = False,
    error: WithError = None,
    force: Annotated[
        bool, typer.Option("--force", help="Also deliver the events that are superseded.")
    ] = False,
) -> None:
    """Deliver dead letters to their group again, in order and with any edits.

    An event stays a dead letter if its handler has handled a later event of its key, which it would
    undo.

    For dead jobs, use `cluster job retry`.
    """
    _check_selection(revisions, every, error)
    redriven: list[list[int]] = []
    superseded: list[int] = []
    async with cli.client() as client:
        group = await _resolve_group(client, group)
        wanted = await _select_revisions(client, group, revisions, error)
        left = wanted
        while left:
            done = await client.group(group).redrive(left[:DEAD_LETTERS_PER_REQUEST], force=force)
            redriven += done
            superseded += done.superseded
            known = {*(revision for revision, _ in done), *done.superseded}
            # The rest either did not fit in one request or do not exist; retry to find out.
            rest = [
                revision for revision in left[:DEAD_LETTERS_PER_REQUEST] if revision not in known
            ]
            left = (rest if done else []) + left[DEAD_LETTERS_PER_REQUEST:]
            if every and len(redriven) < len(wanted):
                cli.out.note(f"{len(redriven)} of {len(wanted)}")
    found = {revision for revision, _ in redriven}
    left = [revision for revision in wanted if revision not in found]
    cli.out.print_result(
        f"{len(redriven)} redriven" + (f", {len(superseded)} superseded" if superseded else ""),
        {"group": group, "redriven": redriven, "not_redriven": left, "superseded": superseded},
    )
    if superseded:
        cli.out.note(
            f"left because their keys have later events: {_abbreviate(superseded)}. Delete them"
            f" with `cluster dlq purge {group} --superseded`, or deliver them with --force"
        )
    if missed := sorted(set(left) - set(superseded)):
        raise Failure(
            f"{len(missed)} of {len(wanted)} not redriven: {_abbreviate(missed)}",
            hint="They do not exist, or retention removed their events. See `cluster dlq list`."
            " One from before release 0.10 needs --force if its key may have had later events.",
        )


def _abbreviate(revisions: list[int]) -> str:
    return ", ".join(map(str, revisions[:10])) + (", ..." if len(revisions) > 10 else "")


async def _purge(
    cli: Cli,
    group: GroupArgument,
    revisions: RevisionsArgument = None,
    every: All = False,
    error: WithError = None,
    superseded: Annotated[
        bool, typer.Option("--superseded", help="Select the events that are superseded.")
    ] = False,
) -> None:
    """Delete dead letters permanently."""
    if superseded and (revisions or every):
        raise typer.BadParameter("--superseded cannot be combined with revisions or --all")
    if not superseded:
        _check_selection(revisions, every, error)
    purged = 0
    async with cli.client() as client:
        group = await _resolve_group(client, group)
        wanted = await _select_revisions(client, group, revisions, error, superseded=superseded)
        queue = group.removeprefix(QUEUE_PREFIX)
        leftovers = Leftovers(client, queue)
        if queue != group and await has_grant(client, Need("jobs.manage", queue)):
            await leftovers.read(wanted)
        for start in range(0, len(wanted), DEAD_LETTERS_PER_REQUEST):
            batch = wanted[start : start + DEAD_LETTERS_PER_REQUEST]
            purged += await client.group(group).purge(batch)
            if every and start + DEAD_LETTERS_PER_REQUEST < len(wanted):
                cli.out.note(f"{purged} of {len(wanted)}")
    cli.out.print_result(f"{purged} purged", {"group": group, "purged": purged})
    leftovers.print_deletion(cli.out, leftovers.dead)
    if purged < len(wanted) and not every:
        raise Failure(f"{len(wanted) - purged} of {len(wanted)} were not found")


async def _export(
    cli: Cli,
    group: GroupArgument,
    file: OutputFile = None,
) -> None:
    """Export dead letters and their events as NDJSON."""
    number = 0
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        group = await _resolve_group(client, group)
        with open_output(file) as stream:
            async with aclosing(_iter_dead_letters(client, group)) as found:
                async for letter in found:
                    try:
                        details, event = await _get_dead_letter(client, group, letter["revision"])
                    except Rejected:
                        continue  # redriven or purged in the meantime
                    shown = None if event is None else cloud_event(event, cluster_id)
                    line = exact_json.dumps({**details, "event": shown}, ensure_ascii=False)
                    stream.write(line + "\n")
                    number += 1
    cli.out.note(f"{number} dead letters")


async def _iter_dead_letters(client: TrioClient, group: str) -> AsyncGenerator[dict[str, Any]]:
    """Yield all dead letters of a group, page by page."""
    after = 0
    while page := await client.group(group).dead_letters(after):
        for letter in page:
            yield letter
        after = page[-1]["revision"]


async def _get_dead_letter(
    client: TrioClient, group: str, revision: int
) -> tuple[dict[str, Any], Event | None]:
    """Return a dead letter's fields, and its event unless retention removed it."""
    letter = dict(await client.request("dlq.show", [group, revision]))
    fields = letter.pop("event")
    return letter, None if fields is None else event_from_wire(fields)


def _check_selection(revisions: list[int] | None, every: bool, error: str | None) -> None:
    if [every, bool(revisions), error is not None].count(True) != 1:
        raise typer.BadParameter("specify exactly one of: revisions, --all, --error")


async def _select_revisions(
    client: TrioClient,
    group: str,
    revisions: list[int] | None,
    error: str | None,
    *,
    superseded: bool = False,
) -> list[int]:
    """Return the given revisions, or else those of all matching dead letters, oldest first."""
    if revisions:
        return list(dict.fromkeys(revisions))
    async with aclosing(_iter_dead_letters(client, group)) as found:
        return [
            each["revision"]
            async for each in found
            if (error or "") in each["error"] and (not superseded or each["superseded"])
        ]


async def _resolve_group(client: TrioClient, name: str) -> str:
    """Return the consumer group that a name stands for, among those that the caller may read.

    Queues, handlers and webhooks have groups with a prefix. This tries the name as a group, then as
    a queue or a handler, and then as a webhook. It checks the caller's grants before each attempt,
    so that a wrong guess is not audited as a denial.
    """

    async def refusal(group: str) -> Forbidden | Rejected | None:
        try:
            await client.group(group).dead_letters(limit=1)
        except (Forbidden, Rejected) as error:
            return error
        return None

    async def is_readable(group: str) -> bool:
        is_granted = await has_grant(client, need_for_name("read", group))
        if not is_granted and (handler := handler_of(group)):
            is_granted = await has_grant(client, Need("handlers.manage", handler))
        return is_granted and not await refusal(group)

    if await is_readable(name):
        return name
    found = [each for each in (QUEUE_PREFIX + name, GROUP_PREFIX + name) if await is_readable(each)]
    if len(found) > 1:
        raise Failure(
            f"{name} is both a queue and a handler: use {' or '.join(found)}", code=Exit.USAGE
        )
    if found:
        return found[0]
    if await is_readable(webhook := GROUP_PREFIX + WEBHOOK_PREFIX + name):
        return webhook
    with suppress(Forbidden, Rejected):  # the node resolves the names of an owner's webhooks
        if await has_action(client, "webhooks.read"):
            own = await client.webhooks.info(name.removeprefix(GROUP_PREFIX))
            return GROUP_PREFIX + str(own["webhook"])
    errors = []  # The command fails, so let the node deny and audit each request.
    for group in (name, QUEUE_PREFIX + name, GROUP_PREFIX + name, webhook):
        if (refused := await refusal(group)) is None:
            return group  # It was created, or granted, just now.
        errors.append(refused)
    grants = dict.fromkeys(error.grant for error in errors if isinstance(error, Forbidden))
    if not grants or name.startswith((QUEUE_PREFIX, GROUP_PREFIX)):
        raise errors[0]
    raise Failure(
        f'there is no group, queue or handler "{name}" that you may read',
        hint=f"If it exists, you lack one of these grants: {', '.join(grants)}.",
        error_code=errors[0].code,
    )


def _user_data(group: str, letter: dict[str, Any], event: Event | None) -> tuple[Any, Any, Any]:
    """Return the payload, content type and headers of a user event."""
    revision = letter["revision"]
    if event is None:
        raise Failure(f"retention removed the event of dead letter {revision} of group {group!r}")
    if event.is_system:
        raise Failure(
            f"{event.topic} is a system event and has no user payload",
            hint="`cluster dlq show` prints its fields.",
        )
    return event.payload, event.content_type, event.data[PublishedData.HEADERS]


def _row(letter: dict[str, Any]) -> list[object]:
    original = letter["original_revision"]
    return [
        letter["revision"],
        letter["topic"],
        letter["key"],
        original if original != letter["revision"] else None,
        letter["attempts"],
        letter["redrives"],
        show_time(letter["wall_ms"]),
        Brief(letter["error"]),
    ]


COMMANDS = {
    "dlq list": _list,
    "dlq show": _show,
    "dlq edit": _edit,
    "dlq redrive": _redrive,
    "dlq purge": _purge,
    "dlq export": _export,
}
