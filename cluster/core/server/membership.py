"""Requests about the membership, the leader and the entry version.

A change returns once it is complete, and is audited.
"""

from typing import Any

import trio

from cluster.core.members.administration import Request
from cluster.core.members.health import check_stop
from cluster.core.server.node import ServedNode
from tremula.errors import NotLeader, OutcomeUnknown, Rejected, TremulaError
from tremula.runtime.tasks.callback_result import await_callback

HEALTH_POLL_INTERVAL_S = 0.02


async def add(
    node: ServedNode, principal: str, name: str, address: str, override: str | None = None
) -> object:
    """`member.add [name, address, override]`: add a learner.

    Veto rules can refuse only this change of members, because any other may be needed for a repair.
    """
    await node.gate.check_member(name, address, principal, override)
    return await _administer(node, principal, "member.add", "add", name, address, override=override)


async def promote(node: ServedNode, principal: str, name: str) -> object:
    """`member.promote [name]`: make a learner a voter."""
    return await _administer(node, principal, "member.promote", "promote", name)


async def remove(node: ServedNode, principal: str, name: str, members: list[str] | None) -> object:
    """`member.remove [name, members]`: if `members` is given, only while it names exactly the
    current members."""
    return await _administer(
        node, principal, "member.remove", "remove", name, expected_members=members
    )


async def transfer(node: ServedNode, principal: str, name: str | None) -> object:
    """`leader.transfer [name]`: transfer the leadership to a member, by default the best one."""
    return await _administer(node, principal, "leader.transfer", "transfer", name)


async def health(node: ServedNode, stopping: list[str] | None) -> object:
    """`member.health [stopping]`: count only the members that respond after the request arrived."""
    first_round = None
    while True:
        found: Any = await node.administer("health", None)
        if isinstance(found, TremulaError):
            return NotLeader(node.leader) if isinstance(found, OutcomeUnknown) else found
        # The leader numbers its rounds of heartbeats. A member has responded after this request
        # only if it has echoed the round that the first poll has seen.
        sent, echoed = map(tuple, found.pop("read_rounds"))
        first_round = first_round or sent
        if echoed >= first_round:
            return found | check_stop(found, stopping or ())
        await trio.sleep(HEALTH_POLL_INTERVAL_S)  # a silent member soon counts as unreachable


async def confirm_upgrade(node: ServedNode, principal: str) -> object:
    """`upgrade.confirm []` -> the entry version in use."""
    version = await node.administer("confirm", None)
    if not isinstance(version, int):
        return version
    is_current = await await_callback(node.read_index) is None
    if is_current and node.machine.entry_version < version:
        return Rejected("upgrade_incomplete", "a member disconnected meanwhile: try again")
    node.report_change(principal, "upgrade.confirm", None)
    return version


async def _administer(
    node: ServedNode,
    principal: str,
    request: str,
    action: Request,
    name: str | None,
    address: str = "",
    expected_members: list[str] | None = None,
    override: str | None = None,
) -> object:
    result = await node.administer(action, name, address, expected_members)
    if not isinstance(result, TremulaError):
        node.report_change(principal, request, name, override)
    return result
