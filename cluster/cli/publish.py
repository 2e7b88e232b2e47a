"""`cluster pub`: an event of a user, now or later."""

import json
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any

import typer

from cluster.cli.kv import value_bytes
from cluster.cli.quantities import duration_option
from cluster.cli.session import BreakGlass, Cli, online
from cluster.cli.wait_for import WaitFor, check_handlers, finish_write
from pubsub import exact_json
from pubsub.topics import validate_topic
from pubsub.traceparent import validate_traceparent


def register(app: typer.Typer) -> None:
    """Add the command."""
    online(app, "pub")(_pub)


async def _pub(
    cli: Cli,
    topic: Annotated[str, typer.Argument(help="Like orders.created.")],
    payload: Annotated[str | None, typer.Argument(help="- reads it from input.")] = None,
    file: Annotated[Path | None, typer.Option("--file", help="Payload from a file.")] = None,
    key: Annotated[
        str | None, typer.Option("--key", help="Events of one key are handled in order.")
    ] = None,
    content_type: Annotated[
        str | None, typer.Option("--content-type", help="Default: JSON when it is JSON, or text.")
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option("--header", help="NAME=VALUE; repeatable.")
    ] = None,
    message_id: Annotated[
        str | None,
        typer.Option("--message-id", help="Again within two minutes: the first one's revision."),
    ] = None,
    expected_last_revision: Annotated[
        int | None,
        typer.Option(
            "--expected-last-revision", min=0, help="Only if the topic has nothing newer; 0: none."
        ),
    ] = None,
    schema_version: Annotated[
        str | None, typer.Option("--schema-version", help="Of the payload.")
    ] = None,
    delay_ms: Annotated[
        int | None, duration_option("--delay", help="Publish it later, after this time.")
    ] = None,
    at: Annotated[
        str | None, typer.Option("--at", help="Publish it later, at 2026-01-31T12:00.")
    ] = None,
    correlation_id: Annotated[
        str | None, typer.Option("--correlation-id", help="What the event belongs to.")
    ] = None,
    traceparent: Annotated[
        str | None, typer.Option("--traceparent", help="W3C trace context.")
    ] = None,
    wait_for: WaitFor = None,
    break_glass: BreakGlass = None,
) -> None:
    """Append an event to the log, now or later."""
    _check_event(topic, traceparent)
    data = value_bytes(payload if payload is not None or file else "", file)
    at_ms = None if at is None else _wall_ms(at)
    is_later = at_ms is not None or delay_ms is not None
    if is_later:
        _check_later(delay_ms, at_ms, expected_last_revision, wait_for)
    common: dict[str, Any] = {
        "key": key,
        "content_type": content_type or content_type_of(data),
        "headers": _headers(header) or None,
        "message_id": message_id,
        "schema_version": schema_version,
        "correlation_id": correlation_id,
        "traceparent": traceparent,
    }
    async with cli.writer(break_glass) as client:
        await check_handlers(client, wait_for)
        if is_later:
            identity = await client.publish_later(
                topic, data, delay_ms=delay_ms, at_ms=at_ms, **common
            )
            cli.out.say(f"delayed {identity}", {"topic": topic, "id": identity})
            return
        common["expected_last_revision"] = expected_last_revision
        revision = await client.publish(topic, data, **common)
        told = {"topic": topic, "revision": revision}
        await finish_write(cli, client, f"revision {revision}", told, wait_for)


def _check_event(topic: str, traceparent: str | None) -> None:
    problem = validate_topic(topic) or (traceparent and validate_traceparent(traceparent))
    if problem:
        raise typer.BadParameter(problem)


def _check_later(
    delay_ms: int | None, at_ms: int | None, expected: int | None, wait_for: WaitFor
) -> None:
    if at_ms is not None and delay_ms is not None:
        raise typer.BadParameter("--delay and --at exclude each other")
    if expected is not None:
        raise typer.BadParameter("--expected-last-revision is for what is published now")
    if wait_for:
        raise typer.BadParameter("--wait-for is for what is published now")


def _headers(texts: list[str] | None) -> dict[str, str]:
    headers: dict[str, str] = {}
    for text in texts or ():
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise typer.BadParameter(f"--header is NAME=VALUE, got {text!r}")
        headers[name] = value
    return headers


def _wall_ms(text: str) -> int:
    """A time in milliseconds since 1970; one without a zone is the local one."""
    try:
        return max(0, int(datetime.fromisoformat(text).timestamp() * 1_000))
    except (ValueError, OverflowError, OSError):
        raise typer.BadParameter(
            f"--at: a time like 2026-01-31T12:00 is needed, got {text!r}; for a delay --delay"
        ) from None


def content_type_of(data: bytes) -> str:
    """What a payload is when nobody says it."""
    try:
        exact_json.loads(data.decode())
    except UnicodeDecodeError:
        return "application/octet-stream"
    except (ValueError, RecursionError):
        return "text/plain; charset=utf-8"
    return "application/json"


def json_value(text: str | bytes) -> Any:
    """JSON that somebody typed."""
    try:
        return json.loads(text)
    except ValueError as error:
        raise typer.BadParameter(f"the payload is not JSON: {error}") from None
    except RecursionError:
        raise typer.BadParameter("the payload is nested too deep") from None
