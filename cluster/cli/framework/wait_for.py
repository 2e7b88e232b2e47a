"""`--wait-for HANDLER`: wait until handlers have processed the event of a write."""

from collections.abc import Sequence
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.framework.all_nodes import request_all
from cluster.cli.framework.session import Cli
from tremula.client import TrioClient
from tremula.client.api.admin.hooks import describe_failure
from tremula.errors import Timeout
from tremula.values.units import as_duration

ENABLED = "enabled"

WaitFor = Annotated[
    list[str] | None,
    typer.Option(
        "--wait-for",
        metavar="HANDLER",
        help="Wait until this handler has processed the event. Repeatable.",
    ),
]


async def check_handlers(client: TrioClient, handlers: Sequence[str] | None) -> None:
    """Reject unknown handler names before anything is written."""
    for name in handlers or ():
        await client.hooks.info(name)


async def finish_write(
    cli: Cli,
    client: TrioClient,
    sentence: str,
    value: dict[str, Any],
    handlers: Sequence[str] | None,
) -> None:
    """Wait for the handlers and print the result.

    Raise Failure if one did not process the event.
    """
    if not handlers:
        cli.out.print_result(sentence, value)
        return
    revision = value["revision"]
    outcomes: dict[str, str | None] = {}
    for name in handlers:
        try:
            outcome = await client.wait_handled(
                name, revision, timeout=as_duration(int(cli.timeout_s * 1000))
            )
        except Timeout:
            state = (await client.hooks.info(name))["state"]
            cause = (
                await _find_failure(cli, name, revision) if state == ENABLED else f"it is {state}"
            )
            cli.out.print_result(sentence, value | {"handled": [*outcomes]})
            raise Failure(
                f"revision {revision} is written; handler {name} has not processed it after "
                f"{cli.timeout_s:g} s" + (f": {cause}" if cause else ""),
                hint=f"`cluster hook explain {revision}` shows its progress.",
                code=Exit.UNKNOWN_OUTCOME,
                happened=True,
            ) from None
        if not outcome.is_done:
            cli.out.print_result(sentence, value | {"handled": [*outcomes]})
            raise Failure(
                f"revision {revision} is written; handler {name} did not process it: "
                f"{outcome.state.replace('_', ' ')}: {outcome.because}",
                hint=f"`cluster hook explain {revision}` shows the details.",
                error_code="not_handled",
                happened=True,
            )
        outcomes[name] = outcome.state
    cli.out.print_result(
        f"{sentence}, handled by {', '.join(outcomes)}", value | {"handled": [*outcomes]}
    )


async def _find_failure(cli: Cli, name: str, revision: int) -> str | None:
    """Return the error that holds an event's key. Only the node that retries it knows that."""
    responses = await request_all(cli, "hooks.wait", [name, revision, 1])
    failures = (each.get("failure") for each in responses if isinstance(each, dict))
    return next(map(describe_failure, filter(None, failures)), None)
