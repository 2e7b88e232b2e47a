"""`cluster hook call`: call a hook, and print its result."""

from typing import Annotated

import typer

from cluster.cli.console.outcome import Failure
from cluster.cli.events.publish import OrderingKey
from cluster.cli.framework.files import Payload, PayloadFile, value_bytes
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.session import Cli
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


COMMANDS = {"hook call": _call}
