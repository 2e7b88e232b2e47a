"""`cluster webhook ...`: manage outgoing webhooks.

A secret is the only thing printed to standard output, so that `cluster webhook create ... >
receiver.secret` works.
"""

import json
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Brief
from cluster.cli.console.quantities import duration_option
from cluster.cli.console.times import parse_time, show_time
from cluster.cli.framework.force import Force, check_move
from cluster.cli.framework.own_grants import has_grant
from cluster.cli.framework.paging import After, Limit, Search, note_next_page
from cluster.cli.framework.patterns import check_pattern, warn_if_unmatched
from cluster.cli.framework.session import Cli, Reason, Wide
from cluster.cli.framework.start_position import ResumeAt, parse_start
from cluster.cli.hooks.pauses import note_pause
from cluster.core.access.group_permissions import need_for_name
from cluster.features.webhooks.changes import TABLES
from hooks.configuration.definition import group_name
from hooks.configuration.stored_webhook_settings import content_keys
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.values.encoding import NotText, decode_secret
from tremula.values.timestamps import quote_with_cause
from tremula.values.units import as_duration

COLUMNS: Final = (
    "webhook",
    "events",
    "state",
    "last",
    "dead_letters",
    "url",
    "note",
    "owner",
    "failures",
)
DELIVERY_COLUMNS: Final = (
    "event",
    "attempt",
    "status",
    "ms",
    "sent",
    "error",
    "number",
    "url",
    "head",
    "topic",
    "next_retry",
)
_SHOWN_APART: Final = ("url", "pattern", "owner")
Webhook = Annotated[
    str, typer.Argument(metavar="WEBHOOK", help="Webhook ID (ep_...), or the name from --name.")
]
Url = Annotated[str | None, typer.Option("--url", help="New URL of the receiver.")]
Owner = Annotated[
    str | None,
    typer.Option("--owner", help="The tenant that owns the webhook. It cannot be changed."),
]
Settings = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Set an option, such as timeout=5s, headers.X-Team=a or token=@FILE. Repeatable.",
    ),
]
Verify = Annotated[
    bool | None,
    typer.Option(
        "--verify/--no-verify",
        help="Send no events until the receiver proves that it has the secret.",
    ),
]


SecretFrom = Annotated[
    Path | None,
    typer.Option("--secret-from", help="Read the secret from this file instead of generating one."),
]


async def _create(
    cli: Cli,
    url: Annotated[str, typer.Argument(help="URL of the receiver.")],
    events: Annotated[
        str, typer.Option("--events", metavar="PATTERN", help="Topic pattern, such as 'orders.>'.")
    ],
    name: Annotated[
        str | None, typer.Option("--name", help="Name for the ID: shop becomes ep_shop.")
    ] = None,
    owner: Owner = None,
    settings: Settings = None,
    signature: Annotated[
        str | None,
        typer.Option("--signature", help="Signature scheme: v1 (shared secret) or v2a (key pair)."),
    ] = None,
    secret_from: SecretFrom = None,
    verify: Verify = None,
) -> None:
    """Create a webhook and print its signing secret. The secret cannot be shown again."""
    pattern, given = check_pattern(events), _settings(settings)
    secret = None if secret_from is None else _read_secret_file(secret_from)
    async with cli.client() as client:
        created = await client.webhooks.create(
            url,
            events,
            given,
            name=name,
            owner=owner,
            secret=secret,
            signature=signature,
            verify=verify,
        )
        _print_secret(cli, created)
        _print_problem(cli, created)
        await warn_if_unmatched(cli.out, client, pattern)


async def _list(
    cli: Cli,
    wide: Wide = False,
    owner: Annotated[str | None, typer.Option("--owner", help="Show only this owner's.")] = None,
    search: Search = None,
    after: After = None,
    limit: Limit = None,
) -> None:
    """List webhooks. Those defined in configuration files are shown by `cluster hook list`."""
    async with cli.client() as client:
        found = await client.webhooks.list(after=after, limit=limit, search=search, owner=owner)
    rows = [_row(each, wide) for each in found]
    cli.out.show_table({"webhooks": found}, COLUMNS, rows, wide=wide)
    for each in found:
        note_pause(cli.out, "webhook", each["webhook"], each)
    if not found and not (search or after or owner):
        cli.out.note("no webhooks; create one with `cluster webhook create URL --events PATTERN`")
    note_next_page(cli.out, found, "webhook", limit)


async def _show(cli: Cli, webhook: Webhook) -> None:
    """Show the details of a webhook, without its secrets."""
    async with cli.client() as client:
        found = await client.webhooks.info(webhook)
    settings = {k: v for k, v in found["definition"].items() if k not in _SHOWN_APART}
    last = found["last"]
    details = [
        ("webhook", found["webhook"]),
        ("owner", found.get("owner")),
        ("url", found["url"]),
        ("events", found["events"]),
        ("state", _state(found)),
        ("settings", [f"{key}={_format_value(value)}" for key, value in settings.items()]),
        ("secrets", _secrets(found["secrets"])),
        ("last", None if last is None else f"{_status(last)} at {show_time(last['started_ms'])}"),
        ("failures in a row", found.get("failures")),
        ("dead letters", found["dead_letters"]),
        ("created", show_time(found["created_ms"])),
        ("by", found["actor"]),
    ]
    if found.get("abandoned"):
        details.append(("retention", "does not wait for it until it is enabled"))
    if gap := found.get("gap"):
        details.append(("gap", _describe_gap(gap)))
    cli.out.show(found, lambda: cli.out.print_fields(details))
    note_pause(cli.out, "webhook", webhook, found)


def _describe_gap(gap: dict[str, int]) -> str:
    return (
        f"retention deleted its events in revisions {gap['from_revision']} to {gap['to_revision']}"
    )


async def _update(
    cli: Cli,
    webhook: Webhook,
    url: Url = None,
    events: Annotated[
        str | None, typer.Option("--events", metavar="PATTERN", help="New topic pattern.")
    ] = None,
    owner: Owner = None,
    settings: Settings = None,
    verify: Verify = None,
) -> None:
    """Change the given settings of a webhook. `--set KEY=` resets one to its default.

    `--set headers.NAME=VALUE` changes one header, and `--set headers.NAME=` removes it. After
    `--set headers=`, only the headers that follow it remain.
    """
    if events is not None:
        check_pattern(events)
    changes = _settings(settings, empty_field=None)
    named = {text.partition("=")[0] for text in settings or ()}
    whole = [key for key in TABLES if key in named]
    async with cli.client() as client:
        found = await client.webhooks.update(
            webhook, changes, url=url, events=events, owner=owner, verify=verify, replace=whole
        )
    cli.out.print_result(f"changed: {webhook}", found)
    note_pause(cli.out, "webhook", webhook, found)
    _print_problem(cli, found)


async def _delete(cli: Cli, webhook: Webhook, force: Force = False) -> None:
    """Delete a webhook with its secrets, dead letters and delivery history."""
    async with cli.client() as client:
        if not force:
            await _check_move(client, await client.webhooks.info(webhook), "latest")
        await client.webhooks.delete(webhook)
    cli.out.print_result(f"deleted: {webhook}", {"deleted": webhook})


async def _test(
    cli: Cli,
    webhook: Webhook,
    topic: Annotated[
        str | None,
        typer.Option(
            "--topic", help="Topic of the test event. Default: one that matches the webhook."
        ),
    ] = None,
    payload: Annotated[
        str | None, typer.Option("--payload", help="Payload of the test event, as JSON or text.")
    ] = None,
    key: Annotated[str | None, typer.Option("--key", help="Key of the test event.")] = None,
) -> None:
    """Send a test event, and show the request, the response and the duration."""
    event = {"topic": topic, "key": key, "payload": None if payload is None else _json(payload)}
    given = {name: value for name, value in event.items() if value is not None}
    async with cli.client() as client:
        found = await client.webhooks.test(webhook, given)
    request, response = found.get("request") or {}, found["answer"] or b""
    details = [
        ("sent to", found.get("url")),
        *request.get("headers", {}).items(),
        ("body (base64)" if "body_encoding" in request else "body", request.get("body")),
        ("response", found.get("status") or found["error"]),
        *found.get("headers", {}).items(),
        ("body", response.decode(errors="replace")),
        ("took", f"{found['duration_ms']} ms"),
    ]
    cli.out.show(found, lambda: cli.out.print_fields(details))
    if found["error"]:
        raise Failure(f"{webhook}: {found['error']}", code=Exit.DEFINITE_ERROR)


async def _deliveries(
    cli: Cli,
    webhook: Webhook,
    before: Annotated[
        int | None, typer.Option("--before", min=1, help="List only deliveries before this number.")
    ] = None,
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=100, help="Maximum number of results.")
    ] = 20,
    answer: Annotated[
        int | None,
        typer.Option(
            "--answer", metavar="NUMBER", help="Print the response body of this delivery."
        ),
    ] = None,
    wide: Wide = False,
) -> None:
    """List a webhook's recent delivery attempts, newest first."""
    async with cli.client() as client:
        if answer is not None:
            body = await client.webhooks.answer(webhook, answer)
            cli.out.show({"answer": body}, lambda: cli.out.raw(body))
            return
        found = await client.webhooks.deliveries(webhook, before, limit)
    rows = [_delivery(each, wide) for each in found]
    cli.out.show_table({"deliveries": found}, DELIVERY_COLUMNS, rows, wide=wide)
    if not found:
        cli.out.note("no deliveries yet; new ones take a few seconds to appear")


async def _resend(
    cli: Cli,
    webhook: Webhook,
    revision: Annotated[int, typer.Argument(min=1, metavar="EVENT", help="Revision of the event.")],
) -> None:
    """Send one event again."""
    async with cli.client() as client:
        found = await client.webhooks.resend(webhook, revision)
        await _note_if_held(cli, client, webhook)
    cli.out.print_result(f"event {revision} will be resent from the {found['from']}", found)


async def _recover(
    cli: Cli,
    webhook: Webhook,
    since: Annotated[str, typer.Option("--since", help="A time, or an age such as 2h.")],
) -> None:
    """Resend all events that were dead-lettered since a given time."""
    since_ms = parse_time(since)
    if since_ms is None:
        raise typer.BadParameter(
            f"--since: expected a time or an age like 2h, got {quote_with_cause(since)}"
        )
    async with cli.client() as client:
        found = await client.request("webhook.recover", [webhook, since_ms])
        await _note_if_held(cli, client, webhook)
    recovered, superseded = found["recovered"], found.get("superseded", 0)
    fields = {"webhook": webhook, "recovered": recovered, "superseded": superseded}
    cli.out.print_result(f"{recovered} events will be resent", fields)
    if superseded:
        cli.out.note(
            f"{superseded} left because their keys have newer changes;"
            " `cluster webhook resend` sends one anyway"
        )


async def _note_if_held(cli: Cli, client: TrioClient, webhook: str) -> None:
    """Say why the events of a committed command are not sent yet, if anything holds them."""
    with suppress(TremulaError):  # a webhook from a file has no details
        found = await client.webhooks.info(webhook)
        note_pause(cli.out, "webhook", webhook, found)
        if not found["enabled"]:
            cli.out.note(f"{webhook} is disabled, so its events wait", style="yellow")


async def _rotate(
    cli: Cli,
    webhook: Webhook,
    overlap: Annotated[
        int | None,
        duration_option(
            "--overlap", help="How long requests are also signed with the old secret. Default: 1d."
        ),
    ] = None,
    secret_from: SecretFrom = None,
) -> None:
    """Generate a new signing secret and print it once."""
    secret = None if secret_from is None else _read_secret_file(secret_from)
    async with cli.client() as client:
        created = await client.webhooks.rotate(webhook, overlap=as_duration(overlap), secret=secret)
    _print_secret(cli, created)


async def _enable(cli: Cli, webhook: Webhook, start: ResumeAt = None, force: Force = False) -> None:
    """Resume delivery where it stopped. An unverified receiver is verified again."""
    position = None if start is None else parse_start(start)
    async with cli.client() as client:
        before = await client.webhooks.info(webhook)
        was_abandoned = before.get("abandoned")
        if position is not None and not force:
            await _check_move(client, before, position)
        found = await client.webhooks.enable(webhook, position)
    if was_abandoned and found["gap"]:
        cli.out.note(f"gap: {_describe_gap(found['gap'])}", style="yellow")
    cli.out.print_result(f"enabled: {webhook}", found)
    note_pause(cli.out, "webhook", webhook, found)


async def _check_move(
    client: TrioClient, webhook: dict[str, Any], start: int | str | list[Any]
) -> None:
    """An owner cannot read the group, and decides only about the events for its own receiver."""
    group = group_name(webhook["webhook"])
    if await has_grant(client, need_for_name("read", group)):
        await check_move(client, group, start)


async def _disable(cli: Cli, webhook: Webhook, reason: Reason = None) -> None:
    """Stop delivery. Events wait until the webhook is enabled again."""
    async with cli.client() as client:
        is_new = await client.webhooks.disable(webhook, reason)
    fields = {"webhook": webhook, "changed": is_new}
    cli.out.print_result(f"{'disabled' if is_new else 'already disabled'}: {webhook}", fields)


def _print_secret(cli: Cli, created: dict[str, Any]) -> None:
    shown = created["public_key"] or created["secret"]
    cli.out.show(created, lambda: cli.out.line(shown))
    what = "public key" if created["public_key"] else "secret, which cannot be shown again"
    cli.out.note(f"{created['webhook']}: printed its {what}")


def _print_problem(cli: Cli, found: dict[str, Any]) -> None:
    if warning := found.get("warning"):
        cli.out.note(f"warning: requests to this URL will be blocked: {warning}", style="yellow")
    if found["problem"]:
        again = f"`cluster webhook enable {found['webhook']}` retries the verification"
        cli.out.note(f"delivery is on hold: {found['problem']}\n{again}", style="yellow")


def _settings(given: list[str] | None, empty_field: str | None = "") -> dict[str, object]:
    """Parse `--set KEY=VALUE`.

    A value is TOML or a plain string; an empty one means the default, or in a table `empty_field`.
    """
    found: dict[str, object] = {}
    for text in given or ():
        name, has_value, value = text.partition("=")
        if not has_value or not name:
            raise typer.BadParameter(f"--set: expected KEY=VALUE, got {text!r}")
        key, _, inner = name.partition(".")
        read: object = _toml(value)
        if key in content_keys() and value:
            read = _read_secret_file(Path(value[1:])) if value.startswith("@") else value
        if inner:
            table = found[key] = found.get(key) or {}
            if not isinstance(table, dict):
                raise typer.BadParameter(f"--set: {key} is given twice")
            table[inner] = value or empty_field
        elif isinstance(found.get(key), dict):
            raise typer.BadParameter(f"--set: give {key}= before the fields of {key}")
        else:
            found[key] = read
    return found


def _toml(value: str) -> object:
    try:
        return tomllib.loads(f"value = {value}")["value"] if value else None
    except tomllib.TOMLDecodeError:
        return value


def _json(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError:
        return text


def _read_secret_file(file: Path) -> str:
    try:
        return decode_secret(file.read_bytes()).strip()
    except (OSError, NotText) as error:
        reason = getattr(error, "strerror", None) or "not a text file"
        raise Failure(f"{file}: {reason}", code=Exit.USAGE) from None


def _row(found: dict[str, Any], wide: bool) -> list[object]:
    last = found["last"]
    return [
        found["webhook"],
        found["events"],
        "enabled" if found["enabled"] else "disabled",
        None if last is None else _status(last),
        found["dead_letters"],
        _text(found["url"], wide),
        _text(found["disabled_reason"], wide),
        found.get("owner"),
        found.get("failures"),
    ]


def _delivery(found: dict[str, Any], wide: bool) -> list[object]:
    head = ", ".join(f"{name}: {text}" for name, text in found.get("headers", {}).items())
    return [
        found["revision"],
        found["attempt"],
        found.get("status"),
        found["duration_ms"],
        show_time(found["started_ms"]),
        _text(found.get("error"), wide),
        found["number"],
        _text(found.get("url"), wide),
        _text(head or None, wide),
        found.get("topic"),
        show_time(found["next_retry_ms"]) if "next_retry_ms" in found else None,
    ]


def _text(text: str | None, wide: bool) -> object:
    """Truncate text on a terminal unless --wide is given."""
    return text if wide else Brief(text)


def _state(found: dict[str, Any]) -> str:
    if found["enabled"]:
        return "enabled"
    reason = found["disabled_reason"]
    return f"disabled: {reason}" if reason else "disabled"


def _status(delivery: dict[str, Any]) -> str:
    return str(delivery.get("status") or "no answer")


def _secrets(secrets: dict[str, list[int | None]]) -> list[str]:
    names = {file: key for key, file in content_keys().items()}
    return [
        names.get(file, file) + ("" if until_ms is None else f" until {show_time(until_ms)}")
        for file, kept in secrets.items()
        for until_ms in kept
    ]


def _format_value(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


COMMANDS = {
    "webhook create": _create,
    "webhook list": _list,
    "webhook show": _show,
    "webhook update": _update,
    "webhook delete": _delete,
    "webhook test": _test,
    "webhook deliveries": _deliveries,
    "webhook resend": _resend,
    "webhook recover": _recover,
    "webhook rotate": _rotate,
    "webhook enable": _enable,
    "webhook disable": _disable,
}
