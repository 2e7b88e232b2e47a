"""`cluster erase key | event | delayed | wait | list`."""

import sys
from contextlib import suppress
from typing import Annotated, Any, Final

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Brief
from cluster.cli.console.quantities import seconds_option
from cluster.cli.console.times import show_time
from cluster.cli.framework.session import Cli, Yes
from cluster.core.system.terminal import count_of
from tremula.client import TrioClient
from tremula.client.api.admin.erasure import POLL_INTERVAL_S, Erasure, is_advancing
from tremula.client.connection.call import is_permanent
from tremula.errors import TremulaError

GRACE_S: Final = 3.0  # a node that has just returned or been repaired needs a moment to report

WaitSeconds = Annotated[
    float,
    seconds_option("--wait", show_default="1h", help="Stop waiting after this time, and exit 3."),
]


async def _key(
    cli: Cli,
    key: Annotated[str, typer.Argument(help="The key.")],
    yes: Yes = False,
    wait_s: WaitSeconds = 3600.0,
) -> None:
    """Erase the past values of a key. Its current value stays, so delete or replace it first."""
    await _erase(cli, f"all past values of key {key!r}", yes, wait_s, key=key)


async def _event(
    cli: Cli,
    revision: Annotated[int, typer.Argument(min=1, help="The revision, or a job id.")],
    yes: Yes = False,
    wait_s: WaitSeconds = 3600.0,
) -> None:
    """Erase the value, or the payload and headers, of one event or job."""
    await _erase(cli, f"the content of event {revision}", yes, wait_s, revision=revision)


async def _delayed(
    cli: Cli,
    delayed_id: Annotated[int, typer.Argument(min=1, metavar="ID", help="The delayed event.")],
    yes: Yes = False,
    wait_s: WaitSeconds = 3600.0,
) -> None:
    """Cancel a pending delayed event, and erase its content."""
    await _erase(cli, f"delayed event {delayed_id}", yes, wait_s, delayed_id=delayed_id)


async def _wait(
    cli: Cli,
    erasure_id: Annotated[int, typer.Argument(min=1, metavar="ID", help="The erasure.")],
    wait_s: WaitSeconds = 3600.0,
) -> None:
    """Wait until an earlier erasure is complete on all nodes."""
    async with cli.client() as client:
        await _follow(cli, client, await client.erasures.get(erasure_id), wait_s)


async def _list(cli: Cli) -> None:
    """List the newest erasures."""
    async with cli.client() as client:
        found = await client.erasures.list()
    rows = [
        (e["id"], e["kind"], Brief(str(e["target"])), e["state"], show_time(e["wall_ms"]),
         ",".join(node["node"] for node in _unfinished(e)) or None)
        for e in found
    ]  # fmt: skip
    columns = ("id", "kind", "target", "state", "started", "waits for")
    cli.out.show_table({"erasures": found}, columns, rows)


async def _erase(cli: Cli, what: str, yes: bool, wait_s: float, **target: Any) -> None:
    if not yes:
        if not sys.stdin.isatty():
            raise Failure(f"this erases {what} permanently; use --yes to confirm", code=Exit.USAGE)
        typer.confirm(f"Erase {what} permanently?", abort=True, err=True)
    async with cli.client() as client:
        erasure_id = await client.erasures.start(**target)
        await _follow(cli, client, {"id": erasure_id}, wait_s)


async def _follow(cli: Cli, client: TrioClient, erasure: Erasure, wait_s: float) -> None:
    """Show the progress until no node advances, then the outcome."""
    problem = "it has started"
    with cli.out.progress(f"erasure {erasure['id']}") as show, trio.move_on_after(wait_s):
        advanced_at = trio.current_time()
        while erasure.get("state") != "done" and trio.current_time() < advanced_at + GRACE_S:
            await _pause_unless_done(client, erasure["id"])
            try:
                erasure = await client.erasures.get(erasure["id"])
            except TremulaError as error:
                if is_permanent(error):
                    raise
                problem, advanced_at = error.message(), trio.current_time()
                show(problem)
                continue
            show(f"{erasure['state']}, read up to revision {erasure['scanned_revision']:,}")
            if is_advancing(erasure):
                advanced_at = trio.current_time()
    if "state" in erasure:
        cli.out.show(erasure, lambda: _show(cli, erasure))
        problem = "; ".join(f"node {n['node']}: {n['detail']}" for n in _unfinished(erasure))
    if erasure.get("state") != "done":
        raise Failure(
            f"erasure {erasure['id']} is not complete: {problem}",
            hint=f"It keeps running. Check with `cluster erase wait {erasure['id']}`.",
            code=Exit.UNKNOWN_OUTCOME,
            error_code="erasure_incomplete",
            happened=True,
        )


async def _pause_unless_done(client: TrioClient, erasure_id: int) -> None:
    with trio.move_on_after(POLL_INTERVAL_S):
        with suppress(TremulaError):  # the caller's next request reports it
            if (await client.erasures.wait(erasure_id))["state"] == "done":
                return
        await trio.sleep_forever()


def _show(cli: Cli, erasure: Erasure) -> None:
    events, copies = count_of(erasure["events"], "event"), erasure["copies"]
    nodes = ", ".join(node["node"] for node in erasure["nodes"] if node["state"] == "done")
    cli.out.line(f"erasure {erasure['id']}: erased {events}, {count_of(copies, 'other record')}")
    cli.out.line(f"{'complete' if erasure['state'] == 'done' else 'so far'} on: {nodes or 'none'}")
    if erasure["current_value_kept"]:
        cli.out.line("The key's current value stays. To erase it, delete the key and erase again.")
    cli.out.line("Existing backups and exports are not affected.")


def _unfinished(erasure: Erasure) -> list[dict[str, Any]]:
    return [node for node in erasure["nodes"] if node["state"] != "done"]


COMMANDS = {
    "erase": "Erase past values from all nodes. Exits with 3 if a node has not finished.",
    "erase key": _key,
    "erase event": _event,
    "erase delayed": _delayed,
    "erase wait": _wait,
    "erase list": _list,
}
