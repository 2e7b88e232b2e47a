"""Validate the entries that the cluster itself writes: a new leader, and a change of members."""

from __future__ import annotations

from typing import Any, Final

from cluster.core.machine.operations import is_text
from tremula.limits.events import NAME_BYTES_MAX
from tremula.values.arguments import malformed
from tremula.values.rejection import Rejection

_CHANGES: Final = ("added_learner", "added_voter", "promoted", "removed", "moved")


def leader_problem(items: list[Any]) -> Rejection | None:
    """Validate `[leader, voters, learners]`."""
    if len(items) != 3 or not (_is_name(items[0]) and _is_names(items[1], items[2])):
        return malformed("no-op: expected a leader, voters and learners")
    return None


def membership_problem(items: list[Any]) -> Rejection | None:
    """Validate `[change, node, address, members]`."""
    if len(items) != 4 or not (items[0] in _CHANGES and _is_name(items[1]) and _is_text(items[2])):
        return malformed("membership: expected a change, a node, an address and members")
    if items[3].__class__ is not list or not all(map(_is_member, items[3])):
        return malformed("membership: a member is [name, uid, address, role]")
    return None


def _is_text(value: Any) -> bool:
    return is_text(value, NAME_BYTES_MAX)


def _is_name(value: Any) -> bool:
    return bool(value) and _is_text(value)


def _is_names(*lists: Any) -> bool:
    return all(names.__class__ is list and all(map(_is_name, names)) for names in lists)


def _is_member(value: Any) -> bool:
    return (
        value.__class__ is list
        and len(value) == 4
        and _is_names(value)
        and value[3] in ("voter", "learner")
    )
