"""`cluster upgrade status | confirm`: the data format during a rolling upgrade."""

import sys

import typer

from cluster.cli.framework.session import Cli, Yes


async def _status(cli: Cli) -> None:
    """Show the data format (entry version) in use, and which each member supports and holds.

    A node can be rolled back to any release that supports the version in use.
    """
    async with cli.client() as client:
        health = await client.request("member.health")
    version = health["entry_version"]
    fields = ("name", "entry_version_max", "held_entry_version")
    members = [{field: each[field] for field in fields} for each in health["members"]]
    supported = [each["entry_version_max"] for each in members]
    if None in supported:
        state = "members_unreachable"
    elif max(supported) <= version:
        state = "current"
    elif min(supported) < max(supported):
        state = "members_older"
    else:
        state = "held" if any(each["held_entry_version"] for each in members) else "pending"
    explanation = {
        "members_unreachable": "some members do not respond",
        "current": "it is the newest",
        "members_older": "some members are not upgraded yet",
        "held": "the new one is held back until `cluster upgrade confirm`",
        "pending": "the next write enables the new one",
    }[state]

    def print_text() -> None:
        cli.out.table(("name", "supports", "holds"), [[*each.values()] for each in members])
        cli.out.note(f"entry version {version} is in use; {explanation}")

    cli.out.show({"entry_version": version, "state": state, "members": members}, print_text)


async def _confirm(
    cli: Cli,
    yes: Yes = False,
) -> None:
    """Enable the data format that `cluster.hold_entry_version` holds back.

    Every member must run the new release and respond. Afterwards no node can be rolled back.
    """
    if cli.out.is_interactive and sys.stdin.isatty() and not yes:
        typer.confirm("No node can be rolled back afterwards. Confirm the upgrade?", abort=True)
    async with cli.client() as client:
        version = await client.request("upgrade.confirm")
    cli.out.print_result(f"entry version {version} is in use", {"entry_version": version})


COMMANDS = {"upgrade status": _status, "upgrade confirm": _confirm}
