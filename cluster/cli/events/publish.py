"""`cluster pub`: publish a user event, now or later."""

import json
from typing import Annotated, Any

import typer

from cluster.cli.console.quantities import duration_option
from cluster.cli.framework.files import Payload, PayloadFile, value_bytes
from cluster.cli.framework.session import BreakGlass, Cli
from cluster.cli.framework.wait_for import WaitFor, check_handlers, finish_write
from tremula.events.topics import validate_topic
from tremula.values import exact_json
from tremula.values.traceparent import validate_traceparent
from tremula.values.units import as_duration

OrderingKey = Annotated[
    str | None,
    typer.Option("--key", help="Ordering key. Events with the same key are handled in order."),
]


async def _pub(
    cli: Cli,
    topic: Annotated[str, typer.Argument(help="Topic, such as orders.created.")],
    payload: Payload = None,
    file: PayloadFile = None,
    key: OrderingKey = None,
    content_type: Annotated[
        str | None,
        typer.Option(
            "--content-type",
            help="Content type of the payload. Default: detect JSON, text or binary.",
        ),
    ] = None,
    header: Annotated[
        list[str] | None, typer.Option("--header", help="Add a header, as NAME=VALUE. Repeatable.")
    ] = None,
    message_id: Annotated[
        str | None,
        typer.Option(
            "--message-id",
            help="Deduplication ID. A repeat within two minutes returns the first revision.",
        ),
    ] = None,
    expected_last_revision: Annotated[
        int | None,
        typer.Option(
            "--expected-last-revision",
            min=0,
            help="Publish only if the topic has no event after this revision. 0 means no event "
            "at all.",
        ),
    ] = None,
    schema_version: Annotated[
        str | None, typer.Option("--schema-version", help="Schema version of the payload.")
    ] = None,
    delay_ms: Annotated[
        int | None, duration_option("--delay", help="Publish the event after this delay.")
    ] = None,
    at: Annotated[
        str | None,
        typer.Option("--at", help="Publish the event at this time, such as 2026-01-31T12:00."),
    ] = None,
    correlation_id: Annotated[
        str | None,
        typer.Option("--correlation-id", help="Correlation ID that links related events."),
    ] = None,
    traceparent: Annotated[
        str | None, typer.Option("--traceparent", help="W3C trace context.")
    ] = None,
    wait_for: WaitFor = None,
    break_glass: BreakGlass = None,
) -> None:
    """Publish an event, now or after a delay."""
    if problem := validate_topic(topic) or (traceparent and validate_traceparent(traceparent)):
        raise typer.BadParameter(problem)
    data = value_bytes(payload if payload is not None or file else "", file)
    at_ms = None if at is None else _wall_ms(at)
    is_later = at_ms is not None or delay_ms is not None
    if is_later:
        _check_delay_options(delay_ms, at_ms, expected_last_revision, wait_for)
    common: dict[str, Any] = {
        "key": key,
        "content_type": content_type or content_type_of(data),
        "headers": parse_headers(header) or None,
        "message_id": message_id,
        "schema_version": schema_version,
        "correlation_id": correlation_id,
        "traceparent": traceparent,
    }
    async with cli.writer(break_glass) as client:
        await check_handlers(client, wait_for)
        if is_later:
            delayed_id = await client.publish_later(
                topic, data, delay=as_duration(delay_ms), at_ms=at_ms, **common
            )
            cli.out.print_result(f"delayed {delayed_id}", {"topic": topic, "id": delayed_id})
            return
        common["expected_last_revision"] = expected_last_revision
        revision = await client.publish(topic, data, **common)
        fields = {"topic": topic, "revision": revision}
        await finish_write(cli, client, f"revision {revision}", fields, wait_for)


def _check_delay_options(
    delay_ms: int | None, at_ms: int | None, expected: int | None, wait_for: WaitFor
) -> None:
    if at_ms is not None and delay_ms is not None:
        raise typer.BadParameter("--delay and --at are mutually exclusive")
    if expected is not None:
        raise typer.BadParameter("--expected-last-revision cannot be used with --delay or --at")
    if wait_for:
        raise typer.BadParameter("--wait-for cannot be used with --delay or --at")


def parse_headers(texts: list[str] | None) -> dict[str, str]:
    headers: dict[str, str] = {}
    for text in texts or ():
        name, equals, value = text.partition("=")
        if not equals or not name:
            raise typer.BadParameter(f"--header must be NAME=VALUE, got {text!r}")
        headers[name] = value
    return headers


def _wall_ms(text: str) -> int:
    """Parse a time to milliseconds since the epoch. A time without a zone is local."""
    from tremula.values.timestamps import parse_timestamp, quote_with_cause  # only for --at

    try:
        return max(0, int(parse_timestamp(text).timestamp() * 1_000))
    except ValueError, OverflowError, OSError:
        raise typer.BadParameter(
            f"--at: expected a time like 2026-01-31T12:00, got {quote_with_cause(text)};"
            " for a delay, use --delay"
        ) from None


def content_type_of(data: bytes) -> str:
    """Detect the content type of a payload."""
    try:
        exact_json.loads(data.decode())
    except UnicodeDecodeError:
        return "application/octet-stream"
    except ValueError, RecursionError:
        return "text/plain; charset=utf-8"
    return "application/json"


def json_value(text: str | bytes) -> Any:
    """Parse a JSON argument."""
    try:
        return json.loads(text)
    except ValueError as error:
        raise typer.BadParameter(f"the payload is not JSON: {error}") from None
    except RecursionError:
        raise typer.BadParameter("the payload is nested too deeply") from None


COMMANDS = {"pub": _pub}
