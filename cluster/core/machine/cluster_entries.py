"""Validate the entries that the cluster itself writes: a new leader, and a change of members."""

from typing import Any, Final

from cluster.core.machine.operations import is_text
from tremula.limits.events import NAME_BYTES_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

_CHANGES: Final = ("added_learner", "added_voter", "promoted", "removed", "moved")


def leader_problem(items: list[Any]) -> Rejection | None:
    """Validate the items of a leader's first entry."""
    match items:
        case [leader, voters, learners] if _is_name(leader) and _is_names(voters, learners):
            return None
    return malformed("no-op: expected a leader, voters and learners")


def membership_problem(items: list[Any]) -> Rejection | None:
    """Validate the items of a membership entry."""
    match items:
        case [change, node, address, members] if (
            change in _CHANGES and _is_name(node) and _is_text(address)
        ):
            if members.__class__ is list and all(map(_is_member, members)):
                return None
            return malformed("membership: a member is [name, uid, address, role]")
    return malformed("membership: expected a change, a node, an address and members")


def _is_text(value: Any) -> bool:
    return is_text(value, NAME_BYTES_MAX)


def _is_name(value: Any) -> bool:
    return bool(value) and _is_text(value)


def _is_names(*lists: Any) -> bool:
    return all(names.__class__ is list and all(map(_is_name, names)) for names in lists)


def _is_member(value: Any) -> bool:
    match value:
        case [_name, _uid, _address, "voter" | "learner"]:
            return _is_names(value)
    return False
