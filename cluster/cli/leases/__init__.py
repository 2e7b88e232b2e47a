"""`cluster lease grant | keep-alive | revoke | list | show`."""

from collections.abc import Callable
from typing import Annotated, Any, Final

import trio
import typer

from cluster.cli.console.quantities import duration_option
from cluster.cli.framework.lazy_commands import Lazy
from cluster.cli.framework.paging import AllResults, MaxResults
from cluster.cli.framework.session import BreakGlass, Cli
from cluster.core.system.terminal import count_of
from tremula.client import TrioClient
from tremula.client.api.leases.lease import UNKNOWN_LEASE, unknown_lease
from tremula.client.api.leases.requests import TTL_MS_DEFAULT
from tremula.client.connection.call import is_permanent
from tremula.errors import LeaseLost, TremulaError
from tremula.values.lease_ids import format_lease_id, parse_lease_id
from tremula.values.units import as_duration, format_duration, parse_duration

RETRY_S: Final = 0.1
LIST_LEASES_DEFAULT: Final = 1_000
COLUMNS: Final = ("id", "ttl", "remaining", "keys", "owner")

TTL_HELP: Final = "How long the lease lasts without a renewal; at least 500ms."
TTL_DEFAULT: Final = format_duration(TTL_MS_DEFAULT)

TtlOption = Annotated[int | None, duration_option("--ttl", show_default=TTL_DEFAULT, help=TTL_HELP)]
LeaseId = Annotated[
    int, typer.Argument(parser=parse_lease_id, metavar="ID", help="The lease id, in hexadecimal.")
]


async def _grant(
    cli: Cli,
    ttl: Annotated[
        int | None,
        typer.Argument(
            parser=parse_duration, metavar="TTL", show_default=TTL_DEFAULT, help=TTL_HELP
        ),
    ] = None,
    lease_id: Annotated[
        int | None,
        typer.Option("--id", parser=parse_lease_id, metavar="ID", help="Use this hexadecimal id."),
    ] = None,
) -> None:
    """Create a lease, and print its id."""
    ttl_ms = TTL_MS_DEFAULT if ttl is None else ttl
    async with cli.client() as client:
        name = format_lease_id(await client.leases.grant(ttl=as_duration(ttl_ms), id=lease_id))
    cli.out.print_result(name, {"id": name, "ttl_ms": ttl_ms})


async def _keep_alive(
    cli: Cli,
    lease_id: LeaseId,
    once: Annotated[bool, typer.Option("--once", help="Renew it once, and exit.")] = False,
) -> None:
    """Renew a lease until Ctrl-C. Fail when it has expired or was revoked."""
    name = format_lease_id(lease_id)

    def report(problem: str | None) -> None:
        if problem is not None:
            cli.out.note(f"retrying: {problem}")

    async with cli.client() as client:
        if await client.leases.renew(lease_id):
            raise unknown_lease(lease_id)
        cli.out.print_result(f"renewed: {name}", {"id": name})
        if not once:
            await renew_until_gone(client, lease_id, report)
            raise unknown_lease(lease_id)


async def renew_until_gone(
    client: TrioClient, lease_id: int, on_change: Callable[[str | None], None]
) -> None:
    """Renew a lease until the cluster says that it is gone.

    This outlasts a `Lease`: the TTL stands still without a leader, so it may survive an outage.
    `on_change` gets the error of a failed attempt, and None whenever renewals (re)start.
    """
    while True:
        try:
            async with client.leases.keep_alive(lease_id) as lease:
                on_change(None)
                await lease.wait_lost()
        except LeaseLost:
            continue
        except TremulaError as error:
            if error.code == UNKNOWN_LEASE:
                return
            if is_permanent(error):
                raise
            on_change(str(error))
            await trio.sleep(RETRY_S)


async def _revoke(cli: Cli, lease_id: LeaseId, break_glass: BreakGlass = None) -> None:
    """Delete a lease and its keys."""
    async with cli.writer(break_glass) as client:
        deleted = await client.leases.revoke(lease_id)
    name = format_lease_id(lease_id)
    cli.out.print_result(
        f"revoked: {name}, {count_of(deleted, 'key')} deleted", {"id": name, "deleted": deleted}
    )


async def _list(
    cli: Cli, limit: MaxResults = LIST_LEASES_DEFAULT, every: AllResults = False
) -> None:
    """List leases with their remaining time."""
    async with cli.client() as client:
        found = await client.leases.list(None if every else limit + 1)
    leases = [_with_hex_id(each) for each in (found if every else found[:limit])]
    more = len(found) > len(leases)
    cli.out.show_table({"leases": leases, "more": more}, COLUMNS, map(_row, leases))
    if more:
        cli.out.note(f"showing the first {limit}; use --all to show the rest")


async def _show(cli: Cli, lease_id: LeaseId) -> None:
    """Show a lease and its keys."""
    async with cli.client() as client:
        lease = _with_hex_id(await client.leases.info(lease_id))
    fields = [*zip(COLUMNS, _row(lease), strict=True), *(("key", key) for key in lease["keys"])]
    cli.out.show(lease, lambda: cli.out.print_fields(fields))


def _with_hex_id(lease: dict[str, Any]) -> dict[str, Any]:
    return {**lease, "id": format_lease_id(lease["id"])}


def _row(lease: dict[str, Any]) -> list[object]:
    ttl, remaining = format_duration(lease["ttl_ms"]), f"{lease['remaining_ms'] / 1000:.1f}s"
    return [lease["id"], ttl, remaining, lease["key_count"], lease["owner"]]


COMMANDS = {
    "lease grant": _grant,
    "lease keep-alive": _keep_alive,
    "lease revoke": _revoke,
    "lease list": _list,
    "lease show": _show,
    "lease run": Lazy("leases.run", "Register a key while a command runs and is healthy."),
}
