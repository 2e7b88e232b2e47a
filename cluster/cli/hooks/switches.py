"""`cluster hook enable | disable | retry | forget | settings`: cluster-wide handler state."""

from contextlib import suppress
from typing import Annotated, Any

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.framework.force import Force, check_move
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.own_grants import OBSERVE, has_grant
from cluster.cli.framework.session import Cli, Reason
from cluster.cli.framework.start_position import ResumeAt, parse_start
from cluster.cli.hooks.pauses import note_pause
from cluster.core.system.terminal import count_of
from cluster.features.support.diagnosis import format_load_problem
from hooks.configuration.definition import group_name
from tremula.client import TrioClient
from tremula.errors import Forbidden, Timeout
from tremula.events.catalogue import publish_problem


async def _enable(
    cli: Cli, name: HandlerName, start: ResumeAt = None, force: Force = False
) -> None:
    """Enable a disabled handler on every node. A paused group stays paused."""
    position = None if start is None else parse_start(start)
    async with cli.client() as client:
        handler = await _require_handler(client, name)
        is_paused = "paused" in handler["state"]
        if position is not None and not force and not handler.get("enabled"):
            for group in handler.get("groups", [group_name(name)]):
                await check_move(client, group, position)
        is_new = await client.hooks.enable(name, position)
    if not is_new and start is not None:
        raise Failure(
            f"{name} is already enabled, so --from has no effect",
            hint=f"To move it, run `cluster hook disable {name}` and then repeat this command.",
        )
    sentence = f"{name} is enabled" if is_new else f"{name} was already enabled"
    cli.out.print_result(sentence, {"handler": name, "changed": is_new, "paused": is_paused})
    note_pause(cli.out, "hook", name, handler)  # only if it was enabled already
    if is_paused:
        cli.out.note(f"{name} is still paused; resume it with `cluster group resume`")


async def _disable(cli: Cli, name: HandlerName, reason: Reason = None) -> None:
    """Disable a handler on every node. Its events wait until it is enabled again."""
    async with cli.client() as client:
        await _require_handler(client, name)
        is_new = await client.hooks.disable(name, reason)
    sentence = f"{name} is disabled" if is_new else f"{name} was already disabled"
    cli.out.print_result(sentence, {"handler": name, "changed": is_new})


async def _retry(cli: Cli, name: HandlerName) -> None:
    """Retry a handler's failed events now, instead of after their backoff."""
    async with cli.client() as client:
        await _require_handler(client, name)
        await client.hooks.retry(name)
    cli.out.print_result(f"{name} retries its failed events now, if any", {"handler": name})


async def _give_up(
    cli: Cli,
    name: HandlerName,
    revisions: Annotated[list[int], typer.Argument(min=1, help="Revisions of the events.")],
) -> None:
    """Make events that hold their keys dead letters. The later events of those keys continue."""
    states: dict[int, str] = {}
    async with cli.client() as client:
        await _require_handler(client, name)
        unfinished = [each for each in revisions if await client.hooks.give_up(name, each)]
        with trio.move_on_after(cli.timeout_s), suppress(Forbidden, Timeout):
            for revision in unfinished:
                states[revision] = (await client.wait_handled(name, revision)).state
    dead = [revision for revision, state in states.items() if state == "dead_letter"]
    pending = [each for each in unfinished if each not in states]
    fields = {"handler": name, "dead_letters": dead, "pending": pending}
    cli.out.print_result(f"{count_of(len(dead), 'event')} given up", fields)
    if others := [each for each in revisions if each not in (*dead, *pending)]:
        raise Failure(
            f"{name} has finished, or does not get: {', '.join(map(str, others))}",
            hint=f"`cluster hook explain {others[0]}` shows the details.",
        )
    if pending:
        raise Failure(
            f"not given up yet: {', '.join(map(str, pending))}",
            hint="Each becomes a dead letter when its next attempt fails.",
            code=Exit.UNKNOWN_OUTCOME,
            happened=True,
        )


async def _forget(cli: Cli, name: HandlerName, force: Force = False) -> None:
    """Permanently delete the position and dead letters of a handler that no node or worker has."""
    async with cli.client() as client:
        await _require_handler(client, name)
        await client.hooks.forget(name, force=force)
    cli.out.print_result(f"{name} is forgotten", {"handler": name})
    cli.out.note("its timers are deleted and its calls expire, unless a successor has them")


async def _release(cli: Cli, name: HandlerName) -> None:
    """Let another token, or the nodes, continue a worker's handler. Stop its workers first."""
    async with cli.client() as client:
        is_new = await client.hooks.release(name)
    cli.out.print_result(f"{name} is released", {"handler": name, "changed": is_new})


async def _resync(cli: Cli, name: HandlerName, force: Force = False) -> None:
    """Reset a hook on keys, and send it all keys again. `cluster hook info` shows the progress."""
    async with cli.client() as client:
        await _require_handler(client, name)
        await client.hooks.resync(name, force=force)
    cli.out.print_result(f"{name} gets all of its keys again", {"handler": name})


async def _dismiss(
    cli: Cli,
    name: HandlerName,
    hazards: Annotated[
        bool,
        typer.Option(
            "--hazards", help="Clear the hazards of a handler, or of queue:NAME, instead."
        ),
    ] = False,
) -> None:
    """Clear the report that a hook on keys needs a resync, because its results are right."""
    async with cli.client() as client:
        if not (hazards and name.startswith("queue:")):
            await _require_handler(client, name)
        was_reported = await client.hooks.dismiss(name, hazards=hazards)
    text = f"{name} is no longer reported" if was_reported else f"{name} was not reported"
    cli.out.print_result(text, {"handler": name, "changed": was_reported})


async def _settings(
    cli: Cli,
    topics: Annotated[
        list[str] | None,
        typer.Option(
            "--publish-topics",
            metavar="PATTERN",
            help="Publish only the system events that match. Repeatable.",
        ),
    ] = None,
    every: Annotated[
        bool, typer.Option("--publish-all", help="Publish all system events.")
    ] = False,
) -> None:
    """Show or set which system events reach handlers and subscribers."""
    if topics and every:
        raise typer.BadParameter("--publish-topics and --publish-all are mutually exclusive")
    for pattern in topics or ():
        if problem := publish_problem(pattern):
            raise typer.BadParameter(f"pattern: {problem}")
    async with cli.client() as client:
        if topics or every:
            await client.hooks.set_publish_topics(topics or ())
        found = await client.hooks.settings()

    def print_text() -> None:
        cli.out.print_fields([("publish_topics", found["publish_topics"] or "all")])
        for item in found["differing"]:
            cli.out.note(
                f"the configuration of {item['node']} sets {item['name']} = {item['value']}"
            )
        for item in found["load_problems"]:
            cli.out.note(format_load_problem(item), style="yellow")

    cli.out.show(found, print_text)


async def _require_handler(client: TrioClient, name: str) -> dict[str, Any]:
    """Return a handler's details, or fail with a spelling suggestion before anything changes."""
    if not await has_grant(client, OBSERVE):  # The change itself reports an unknown handler.
        return {"name": name, "state": ""}
    found = await client.hooks.info(name)
    if not found["registered"]:
        raise Failure(
            f"handler {name} is not registered yet",
            hint="A node registers its handlers when it starts: try again.",
            error_code="unknown_handler",
        )
    return found


COMMANDS = {
    "hook enable": _enable,
    "hook disable": _disable,
    "hook retry": _retry,
    "hook give-up": _give_up,
    "hook forget": _forget,
    "hook release": _release,
    "hook resync": _resync,
    "hook dismiss": _dismiss,
    "hook settings": _settings,
}
