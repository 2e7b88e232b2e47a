"""`cluster request ...`: send requests and reply to them."""

from typing import Annotated

import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.quantities import duration_option
from cluster.cli.events.publish import OrderingKey, content_type_of
from cluster.cli.framework.event_output import cluster_id_of, show_events
from cluster.cli.framework.files import Payload, PayloadFile, value_bytes
from cluster.cli.framework.patterns import PatternArgument, check_pattern
from cluster.cli.framework.session import BreakGlass, Cli
from cluster.cli.framework.start_position import Count, Start, parse_start
from tremula.client.api.results import Reply
from tremula.errors import Timeout
from tremula.events.topics import validate_topic
from tremula.values.units import as_duration

Raw = Annotated[bool, typer.Option("--raw", help="Print only the reply bytes, without a newline.")]
RequestIdArgument = Annotated[
    int, typer.Argument(metavar="ID", min=1, help="Request ID, which is the revision of its event.")
]


async def _send(
    cli: Cli,
    topic: Annotated[str, typer.Argument(help="Topic, such as prices.get.")],
    payload: Payload = None,
    file: PayloadFile = None,
    key: OrderingKey = None,
    within_ms: Annotated[
        int | None,
        duration_option(
            "--within",
            help="Print the request ID without waiting, and accept a reply for this long.",
        ),
    ] = None,
    break_glass: BreakGlass = None,
    raw: Raw = False,
) -> None:
    """Publish a request, wait up to --timeout, and print the first reply."""
    if problem := validate_topic(topic):
        raise typer.BadParameter(problem)
    data = value_bytes(payload if payload is not None or file else "", file)
    content_type = content_type_of(data)
    async with cli.writer(break_glass) as client:
        if within_ms is not None:
            request_id = await client.emit(
                topic, data, key=key, content_type=content_type, reply_within=as_duration(within_ms)
            )
            cli.out.print_result(f"request {request_id}", {"topic": topic, "id": request_id})
            return
        reply = await client.emit_and_wait(topic, data, key=key, content_type=content_type)
    _show(cli, reply, raw)


async def _wait(cli: Cli, identity: RequestIdArgument, raw: Raw = False) -> None:
    """Wait for the reply to your request, and print it. It is then deleted in the background."""
    async with cli.client() as client:
        try:
            reply = await client.reply(identity, timeout=as_duration(int(cli.timeout_s * 1000)))
        except Timeout:
            raise Failure(
                f"request {identity} has no reply yet",
                hint="A reply may still arrive. Use --timeout 1m to wait longer.",
                error_code="no_reply_yet",
                happened=True,
            ) from None
    _show(cli, reply, raw)


async def _listen(
    cli: Cli, pattern: PatternArgument = ">", start: Start = "latest", count: Count = None
) -> None:
    """Print matching requests as they arrive, until Ctrl-C. Each line starts with the request
    ID."""
    check_pattern(pattern)
    first = parse_start(start)
    async with cli.client() as client:
        cluster_id = await cluster_id_of(cli, client)
        async with client.requests(pattern, first) as requests:
            await show_events(cli.out, requests, cluster_id, count)


async def _answer(
    cli: Cli,
    identity: RequestIdArgument,
    payload: Payload = None,
    file: PayloadFile = None,
    break_glass: BreakGlass = None,
) -> None:
    """Reply to a request. Only the first reply is accepted."""
    data = value_bytes(payload if payload is not None or file else "", file)
    async with cli.writer(break_glass) as client:
        accepted = await client.respond(identity, data, content_type=content_type_of(data))
    if not accepted:
        raise Failure(
            f"the reply to {identity} was not accepted",
            hint="The request already has a reply, has expired or does not exist.",
            error_code="not_accepted",
        )
    cli.out.print_result(f"answered {identity}", {"id": identity, "accepted": True})


def _show(cli: Cli, reply: Reply | None, raw: bool) -> None:
    if reply is None:
        raise Failure(
            "no reply before the timeout",
            hint="`cluster request listen` shows requests. Use --timeout 1m to wait longer.",
            error_code="no_reply",
            happened=True,
        )
    if cli.out.as_json:
        cli.out.json_line({"id": reply.id, **reply.fields()})
    else:
        cli.out.raw(reply.payload if raw else reply.payload + b"\n")


COMMANDS = {
    "request send": _send,
    "request wait": _wait,
    "request listen": _listen,
    "request answer": _answer,
}
