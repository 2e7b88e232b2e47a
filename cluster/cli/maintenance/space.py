"""`cluster usage` and `cluster defrag`: show and reclaim disk space."""

from collections.abc import Callable
from typing import Annotated, Any, Final

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure, failure_of, report
from cluster.cli.console.output import Output
from cluster.cli.framework.all_nodes import probe_all
from cluster.cli.framework.patterns import check_pattern
from cluster.cli.framework.session import Cli
from tremula.client import Endpoint, TrioClient
from tremula.errors import Forbidden, TremulaError
from tremula.events.topics import did_you_mean
from tremula.limits.keys import USAGE_ROWS_MAX, USAGE_TIMEOUT_MS
from tremula.net.address import parse_address
from tremula.values.units import format_size

POLL_INTERVAL_S: Final = 0.1
_TITLES: Final = {"keys": ("prefix", "keys"), "topics": ("topic", "events")}


async def _usage(
    cli: Cli,
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="Show only the keys with this prefix.")
    ] = None,
    topic: Annotated[
        str | None,
        typer.Option("--topic", metavar="PATTERN", help="Show only the events that match."),
    ] = None,
    limit: Annotated[
        int,
        typer.Option("--limit", min=1, max=USAGE_ROWS_MAX, help="Rows for prefixes and topics."),
    ] = 10,
) -> None:
    """Show what takes the disk space of a node, with the largest key prefixes and topics.

    It reads all data of the first node that responds, which takes seconds per gigabyte. Keys are
    grouped up to the next "/" or ":".
    """
    if topic is not None:
        check_pattern(topic)
    wanted = {"keys": prefix, "topics": topic}
    is_overview = prefix is None and topic is None
    found: dict[str, Any] = {}
    refusals = []
    async with cli.client() as client:
        await client.request("ping")  # without a node, fail after the usual timeout
        with cli.out.progress("reading") as show:
            if is_overview:
                found = await client.request("usage.summary", timeout=f"{USAGE_TIMEOUT_MS}ms")
            for name, selection in wanted.items():
                if is_overview or selection is not None:
                    show(name)
                    try:
                        found[name] = await client.request(
                            f"usage.{name}", [selection, limit], timeout=f"{USAGE_TIMEOUT_MS}ms"
                        )
                    except Forbidden as error:
                        if not is_overview:
                            raise
                        refusals.append(f"{name} are not shown: {error}")
    cli.out.show(found, lambda: _show_usage(cli.out, found))
    for refusal in refusals:
        cli.out.note(refusal, style="yellow")


def _show_usage(out: Output, found: dict[str, Any]) -> None:
    """Print the tables. A pipe gets sizes in bytes."""
    size: Callable[[int], object] = format_size if out.is_interactive else int
    tables: list[tuple[tuple[str, ...], list[tuple[object, ...]]]] = []
    if "parts" in found:
        parts = [*found["parts"].items(), ("total", found["bytes"])]
        rows: list[tuple[object, ...]] = [
            (name.replace("_", " "), size(part), f"{part / found['bytes']:.0%}")
            for name, part in parts
        ]
        tables.append((("part", "size", "share"), rows))
    for name, titles in _TITLES.items():
        if name in found:
            groups = found[name]["largest"]
            rest = {k: found[name][k] - sum(each[k] for each in groups) for k in ("count", "bytes")}
            groups = [*groups, {"name": "(others)", **rest}] if rest["count"] else groups
            rows = [(each["name"], each["count"], size(each["bytes"])) for each in groups]
            tables.append(((*titles, "size"), rows))
    for number, (columns, rows) in enumerate(tables):
        if number:
            out.line("")
        out.table(columns, rows)
    if "parts" in found:
        free, disk = format_size(found["disk_free_bytes"]), format_size(found["disk_bytes"])
        out.note(f"node {found['node']}: {free} of {disk} are free on its disk")


async def _defrag(
    cli: Cli,
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NODE]...", help="Default: all members.")
    ] = None,
) -> None:
    """Return the free space inside the nodes' files to the file system.

    The nodes keep serving, and take turns. Each needs free disk space for a copy of its data in
    use. If one fails, the others still run, and the exit code is not 0.
    """
    endpoints = await _find_nodes(cli)
    for name in names or ():
        if name not in endpoints:
            raise Failure(f'there is no member "{name}"{did_you_mean(name, list(endpoints))}')
    results, code = [], Exit.OK
    for name in dict.fromkeys(names or endpoints):
        try:
            if (endpoint := endpoints[name]) is None:
                raise Failure(
                    "its address is unknown: add it to --endpoints", code=Exit.UNAVAILABLE
                )
            async with cli.client([endpoint]) as client:
                results.append(await _defragment(cli.out, client, name))
        except (TremulaError, Failure) as error:
            failure = failure_of(error)
            assert failure is not None, "both are known"
            results.append({"node": name, "state": "failed", "error": failure.message})
            code = code or failure.code
            if not cli.out.as_json:
                report(Failure(f"{name}: {failure.message}", hint=failure.hint), cli.out)
    size = format_size if cli.out.is_interactive else int
    rows = [
        (each["node"], size(each["before_bytes"]), size(each["after_bytes"]))
        for each in results
        if each["state"] == "done"
    ]
    cli.out.show_table({"nodes": results}, ("node", "before", "after"), rows)
    raise typer.Exit(code)


async def _find_nodes(cli: Cli) -> dict[str, Endpoint | None]:
    """Return the client address of each member. The one in --endpoints comes first."""
    async with cli.client() as client:
        status = await client.status()
    addresses = {
        member[0]: status["client_addresses"].get(member[0]) for member in status["members"]
    }
    for node in await probe_all(cli):
        if node.get("cluster_id") == status["cluster_id"] and node["node"] in addresses:
            addresses[node["node"]] = node["endpoint"]
    return {name: address and parse_address(address) for name, address in sorted(addresses.items())}


async def _defragment(out: Output, client: TrioClient, name: str) -> dict[str, Any]:
    with out.progress(f"defragmenting {name}") as show:
        status: dict[str, Any] = await client.request("defrag.start")
        while status["state"] == "running":
            show(f"{format_size(status['copied_bytes'])} of {format_size(status['total_bytes'])}")
            await trio.sleep(POLL_INTERVAL_S)
            status = await client.request("defrag.status")
    if status["state"] != "done":
        raise Failure(status["error"] or "the node has restarted: run the command again")
    return status


COMMANDS = {"usage": _usage, "defrag": _defrag}
