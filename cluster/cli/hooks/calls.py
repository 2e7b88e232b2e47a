"""`cluster hook call | timers`: call a hook, and list its timers."""

from typing import Annotated

import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.console.times import show_time
from cluster.cli.events.publish import OrderingKey
from cluster.cli.events.topics import LISTED_DEFAULT
from cluster.cli.framework.files import Payload, PayloadFile, value_bytes
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.session import Cli
from tremula.client.api.results import Timer
from tremula.events.calls import DECLINED
from tremula.events.publisher import as_text
from tremula.jobs.options import as_json
from tremula.runtime.api.exceptions import Decline


async def _call(
    cli: Cli,
    name: HandlerName,
    payload: Payload = None,
    file: PayloadFile = None,
    key: OrderingKey = None,
    topic: Annotated[
        str | None, typer.Option(help="Topic, unless the handler has exactly one.")
    ] = None,
    idempotency_key: Annotated[
        str | None, typer.Option(help="A call that repeats this key gets the first result.")
    ] = None,
) -> None:
    """Call a hook, wait up to --timeout, and print its result."""
    data = None if payload is None and not file else value_bytes(payload, file)
    async with cli.client() as client:
        try:
            result = await client.call(
                name, data, topic=topic, key=key, idempotency_key=idempotency_key
            )
        except Decline as refusal:
            details = "" if refusal.details is None else f"Details: {as_json(refusal.details)}"
            raise Failure(
                f"declined: {refusal.reason}", hint=details, error_code=DECLINED
            ) from None
    if isinstance(result, bytes):
        text, encoding = as_text(result)
        cli.out.print_result(text, {"result": text, "result_encoding": encoding})
    else:
        cli.out.print_result(as_json(result), {"result": result})


async def _timers(
    cli: Cli,
    name: HandlerName,
    key: Annotated[str | None, typer.Option(help="Show only the timers of this key.")] = None,
    limit: MaxResults = LISTED_DEFAULT,
) -> None:
    """List the timers of a handler. `delayed cancel` takes their IDs."""
    found: list[Timer] = []
    more = True
    async with cli.client() as client:
        while more and len(found) < limit:
            after = found[-1].id if found else None
            page, more = await client.timers(name, key=key, after=after, limit=limit - len(found))
            found += page
    cli.out.show_table(
        {"timers": [timer._asdict() for timer in found], "more": more},
        ["id", "key", "name", "topic", "due", "revision"],
        ((t.id, t.key, t.name, t.topic, show_time(t.due_ms), t.revision) for t in found),
    )
    if more:
        cli.out.note(f"showing the first {len(found)}; use --limit to show more")


COMMANDS = {"hook call": _call, "hook timers": _timers}
