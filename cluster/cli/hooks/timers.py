"""`cluster hook timers | cancel-timers`: list and cancel the timers of a handler."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Final

import trio
import typer

from cluster.cli.console.times import show_time
from cluster.cli.events.topics import LISTED_DEFAULT
from cluster.cli.framework.names import HandlerName
from cluster.cli.framework.paging import MaxResults
from cluster.cli.framework.session import Cli
from cluster.core.system.terminal import count_of
from tremula.client import TrioClient
from tremula.client.api.results import Timer
from tremula.errors import TremulaError
from tremula.events.calls import STUCK_TIMER_STATES

_CONCURRENT_CANCELS: Final = 64  # enough to share commits, and too few to delay other clients

Key = Annotated[str | None, typer.Option(help="Only the timers of this key.")]
Topic = Annotated[str | None, typer.Option(help="Only the timers with this topic.")]
Stuck = Annotated[bool, typer.Option("--stuck", help="Only the timers that cannot run.")]


async def _list(
    cli: Cli,
    name: HandlerName,
    key: Key = None,
    topic: Topic = None,
    stuck: Stuck = False,
    limit: MaxResults = LISTED_DEFAULT,
) -> None:
    """List the timers of a handler. `delayed cancel` takes their IDs."""
    found: list[Timer] = []
    async with cli.client() as client, aclosing(_pages(client, name, key, topic, stuck)) as pages:
        async for page in pages:
            found += page
            if len(found) > limit:
                break
    more = len(found) > limit
    del found[limit:]
    columns = ("id", "key", "name", "topic", "due", "revision", "state")
    rows = ((t.id, t.key, t.name, t.topic, show_time(t.due_ms), t.revision, t.state) for t in found)
    cli.out.show_table(
        {"timers": [{**timer._asdict(), "state": timer.state} for timer in found], "more": more},
        columns,
        rows,
    )
    for state, reason in STUCK_TIMER_STATES.items():
        if count := sum(timer.state == state for timer in found):
            cli.out.note(f"{count_of(count, 'timer')} cannot run ({reason})", style="yellow")
    if more:
        cli.out.note(f"showing the first {len(found)}; use --limit to show more")


async def _cancel(
    cli: Cli,
    name: HandlerName,
    key: Key = None,
    topic: Topic = None,
    stuck: Stuck = False,
    every: Annotated[bool, typer.Option("--all", help="All of its timers.")] = False,
) -> None:
    """Cancel timers of a handler. `hook timers` with the same filters shows which."""
    has_filter = stuck or key is not None or topic is not None
    if has_filter == every:
        raise typer.BadParameter("pass either --all, or any of --stuck, --key and --topic")
    selected = cancelled = 0
    async with cli.client() as client, aclosing(_pages(client, name, key, topic, stuck)) as pages:
        async for page in pages:
            selected += len(page)
            cancelled += await _cancel_page(client, page)
    gone = selected - cancelled
    result = {"handler": name, "cancelled": cancelled, "gone": gone}
    cli.out.print_result(f"{cancelled} cancelled", result)
    if gone:
        cli.out.note(f"{gone} had run or been replaced meanwhile; a hook may have set new ones")


async def _pages(
    client: TrioClient, handler: str, key: str | None, topic: str | None, stuck: bool
) -> AsyncGenerator[list[Timer]]:
    """Yield the selected timers of each page."""
    after = None
    while True:
        page, more = await client.timers(handler, key=key, after=after)
        selected = [each for each in page if topic in (None, each.topic)]
        if stuck:
            selected = [each for each in selected if each.state in STUCK_TIMER_STATES]
        yield selected
        if not more:
            return
        after = page[-1].id


async def _cancel_page(client: TrioClient, timers: list[Timer]) -> int:
    """Cancel timers, and return how many of them still existed."""
    remaining = iter(timers)
    existed: list[bool] = []
    errors: list[TremulaError] = []

    async def cancel_remaining() -> None:
        try:
            for timer in remaining:
                existed.append(await client.cancel_delayed(timer.id))
        except TremulaError as error:
            errors.append(error)

    async with trio.open_nursery() as nursery:
        for _ in range(_CONCURRENT_CANCELS):
            nursery.start_soon(cancel_remaining)
    if errors:
        raise errors[0]
    return sum(existed)


COMMANDS = {"hook timers": _list, "hook cancel-timers": _cancel}
