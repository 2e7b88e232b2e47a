"""`cluster status | member ... | leader transfer`: membership and leadership."""

from typing import Annotated, Any

import typer

from cluster.cli.console.output import cells_of
from cluster.cli.console.quantities import seconds_option
from cluster.cli.framework.all_nodes import probe_all
from cluster.cli.framework.session import BreakGlass, Cli, Yes
from cluster.cli.members.joining import Joining
from cluster.core.system.findings import PAUSED
from tremula.net.address import parse_address

VOTERS_SAFE = 3  # fewer voters cannot survive a failure
# Column titles that fit in 80 characters, and the status field of each.
COLUMNS = {
    "node": "node",
    "endpoint": "endpoint",
    "role": "role",
    "leader": "leader",
    "term": "term",
    "applied": "applied_index",
    "revision": "revision",
    "version": "version",
}

Name = Annotated[str, typer.Argument(help="The node's name.")]
WaitOption = Annotated[
    float,
    seconds_option(
        "--wait",
        show_default="30s",
        help="Give up if the node or the leader is unreachable for this long.",
    ),
]
WAIT_S = 30.0


async def _status(cli: Cli) -> None:
    """Show the status of each node in --endpoints. Exits with 4 if none knows a leader."""
    nodes = await probe_all(cli)

    def print_text() -> None:
        responding = [node for node in nodes if "unreachable" not in node]
        cli.out.table(tuple(COLUMNS), [cells_of(node, COLUMNS.values()) for node in responding])
        for node in nodes:
            if "unreachable" in node:
                cli.out.note(node["unreachable"], style="red")
            elif node["problem"]:
                cli.out.note(f"{node['node']}: {node['problem']}", style="yellow")
            elif problem := (node.get("gateway") or {}).get("problem"):
                cli.out.note(f"{node['node']}: no gateway, {problem}", style="yellow")
            elif problem := (node.get("etcd") or {}).get("problem"):
                cli.out.note(f"{node['node']}: no etcd port, {problem}", style="yellow")
        if any(node.get("paused") for node in responding):
            cli.out.note(f"{PAUSED.detail}. {PAUSED.remedy}", style="yellow")
        for name, address in _unqueried_members(cli, responding):
            cli.out.note(f"{name} was not queried: add {address} to --endpoints")

    cli.out.show({"nodes": nodes}, print_text)
    leaders = {node["leader"] for node in nodes if node.get("leader")}
    if not leaders:
        raise typer.Exit(4)


def _unqueried_members(cli: Cli, responding: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Return the name and client address of each member that was not queried."""
    if len(responding) < len(cli.endpoints):
        return []  # the unreachable endpoint may be one of them
    queried = {node["node"] for node in responding}
    known = {k: v for node in responding for k, v in node.get("client_addresses", {}).items()}
    return sorted((name, address) for name, address in known.items() if name not in queried)


async def _list(cli: Cli) -> None:
    """List the members of the cluster."""
    async with cli.client() as client:
        rows = await client.members()
        status = await client.status()
    clients = status["client_addresses"]
    members = [
        {
            "name": member.name,
            "role": member.role,
            "address": member.address,
            "client_address": clients.get(member.name),
            "leader": member.name == status["leader"],
        }
        for member in rows
    ]
    cli.out.show_table(
        {"members": members}, tuple(members[0]), (list(member.values()) for member in members)
    )


async def _add(
    cli: Cli,
    name: Name,
    address: Annotated[str, typer.Argument(help="Peer address of the node, as HOST:PORT.")],
    promote: Annotated[
        bool, typer.Option("--promote", help="Wait until it has caught up, and make it a voter.")
    ] = False,
    wait_s: WaitOption = WAIT_S,
    break_glass: BreakGlass = None,
) -> None:
    """Add a node as a learner, or with --promote as a voter.

    Start the node first, with an empty data directory and a member in its cluster.peers or
    cluster.join. If --promote is interrupted, run the command again.
    """
    address = _check_address(address)
    if promote:
        await _join(cli, name, address, wait_s, break_glass, replaces=False)
        return
    result = await cli.request("member.add", [name, address, break_glass])
    _print_result(cli, "member.add", result, f"{name} is a learner")
    cli.out.note(f"next, once it has caught up: cluster member promote {name}")


async def _replace(
    cli: Cli,
    name: Name,
    address: Annotated[
        str | None, typer.Argument(help="Its new peer address, as HOST:PORT. Default: the old one.")
    ] = None,
    wait_s: WaitOption = WAIT_S,
    break_glass: BreakGlass = None,
) -> None:
    """Replace a lost member with a node of the same name and an empty data directory.

    Once the new node has made contact, this removes the old member, adds the new one, and promotes
    it when it has caught up. A member that still responds is never removed. If the command is
    interrupted, run it again.
    """
    checked = None if address is None else _check_address(address)
    await _join(cli, name, checked, wait_s, break_glass, replaces=True)


async def _join(
    cli: Cli,
    name: str,
    address: str | None,
    wait_s: float,
    break_glass: str | None,
    *,
    replaces: bool,
) -> None:
    async with cli.client() as client:
        joining = Joining(
            client=client, out=cli.out, name=name, address=address, replaces=replaces,
            break_glass=break_glass,
        )  # fmt: skip
        await joining.run(wait_s)
    sentence = f"{name} is a voter" if joining.steps else f"{name} is already a voter"
    cli.out.print_result(sentence, {"name": name, "role": "voter", "steps": joining.steps})


def _check_address(address: str) -> str:
    try:
        return str(parse_address(address))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


async def _ok_to_stop(
    cli: Cli,
    names: Annotated[
        list[str] | None, typer.Argument(help="The nodes to stop. Default: any one voter.")
    ] = None,
) -> None:
    """Check whether nodes can be stopped now without losing the quorum.

    Exits with 0 if they can, with 1 if not, and with 4 if there is no leader to ask. Only voters
    that respond, have caught up and are not shutting down count toward the quorum.
    """
    async with cli.client() as client:
        health = await client.request("member.health", [names])

    def print_text() -> None:
        columns = ("name", "role", "state", "lag_entries")
        cli.out.table(columns, [[each[key] for key in columns] for each in health["members"]])
        cli.out.note(health["reason"], style="green" if health["ok_to_stop"] else "red")

    cli.out.show(health, print_text)
    if not health["ok_to_stop"]:
        raise typer.Exit(1)


async def _promote(cli: Cli, name: Name) -> None:
    """Promote a learner that has caught up to a voter."""
    result = await cli.request("member.promote", [name])
    _print_result(cli, "member.promote", result, f"{name} is a voter")


async def _remove(
    cli: Cli,
    name: Name,
    yes: Yes = False,
) -> None:
    """Remove a node from the cluster. It can rejoin only by being added again."""
    async with cli.client() as client:
        rows = await client.members()
    left = [row.name for row in rows if row.role == "voter" and row.name != name]
    was_voter = any(row.name == name and row.role == "voter" for row in rows)
    if was_voter and 0 < len(left) < VOTERS_SAFE and cli.out.is_interactive and not yes:
        then = f"Only {' and '.join(left)} will vote, and the cluster will stop if one fails"
        if len(left) == 1:
            then = f"{left[0]} will be the only voter, and the data will not be replicated"
        typer.confirm(f"{then}. Remove {name}?", abort=True)
    async with cli.client() as client:
        seen = [row.name for row in rows]
        result = await client.request("member.remove", [name, seen])
    _print_result(cli, "member.remove", result, f"{name} is no longer a member")


async def _transfer(
    cli: Cli,
    name: Annotated[
        str | None, typer.Argument(help="The new leader. Default: the most up-to-date voter.")
    ] = None,
) -> None:
    """Transfer leadership to another voter without an election timeout."""
    async with cli.client() as client:
        leads = name is not None and (await client.status())["leader"] == name
        result = None if leads else await client.request("leader.transfer", [name])
    sentence = f"{name} is already the leader" if leads else "leadership was transferred"
    _print_result(cli, "leader.transfer", result, sentence)


def _print_result(cli: Cli, request: str, result: object, sentence: str) -> None:
    cli.out.print_result(sentence, {"done": request, "result": result})


COMMANDS = {
    "status": _status,
    "member list": _list,
    "member add": _add,
    "member promote": _promote,
    "member remove": _remove,
    "member replace": _replace,
    "member ok-to-stop": _ok_to_stop,
    "leader transfer": _transfer,
}
