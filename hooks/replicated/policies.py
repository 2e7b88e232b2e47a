"""Compare the policies that nodes and workers declare for one handler. Pure code, no I/O.

A *policy* is a handler's settings without its code. During a rolling deploy, nodes declare
different policies under the same name, and one of them is *active* for the whole cluster.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgpack

_LOCAL_KEYS: Final = frozenset((
    "version", "start", "priority", "concurrency", "timeout_ms", "retry_count", "breaker_failures",
    "breaker_open_ms", "retry_for_ms", "max_hops", "defined_in", "has_namesake", "runs_on",
    "functions", "overlap", "holds_keys", "is_webhook",
))  # fmt: skip
"""The keys in which the members of a group may differ, because they decide neither which events
are handled nor in which order. All others are *shared*."""


class Declaration(NamedTuple):
    """The policy that one node has for a handler."""

    node: str
    packed: bytes
    problem: str | None  # why it does not run there

    @property
    def policy(self) -> dict[str, Any]:
        return dict(msgpack.unpackb(self.packed))


def agrees(packed: bytes, packed_active: bytes) -> bool:
    """Return whether every key of a packed policy has the same value in the active one.

    It may have fewer keys. A node of an older release does not know all of them, and must not erase
    what newer nodes have registered.
    """
    if packed == packed_active:
        return True
    policy, active = msgpack.unpackb(packed), msgpack.unpackb(packed_active)
    return all(
        key in active and msgpack.packb(active[key]) == msgpack.packb(value)
        for key, value in policy.items()
    )


def conflicting_keys(policy: Mapping[str, Any], active: Mapping[str, Any]) -> list[str]:
    """Return the shared keys whose values differ."""
    shared = (policy.keys() & active.keys()) - _LOCAL_KEYS
    return sorted(key for key in shared if policy[key] != active[key])


def shared_items(policy: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the shared keys with their values, in order."""
    return [(key, policy[key]) for key in sorted(policy.keys() - _LOCAL_KEYS)]


def has_other_source(policy: Mapping[str, Any], active: Mapping[str, Any]) -> bool:
    """Return whether two policies are known to come from different modules or files."""
    return (
        "defined_in" in policy
        and "defined_in" in active
        and policy["defined_in"] != active["defined_in"]
    )


def is_other_module(policy: Mapping[str, Any], active: Mapping[str, Any]) -> bool:
    """Like `has_other_source`. Workers of 0.9 call each script `__main__`, which says nothing."""
    sources = policy.get("defined_in"), active.get("defined_in")
    return has_other_source(policy, active) and "__main__" not in sources


def is_namesake(policy: Mapping[str, Any], active: Mapping[str, Any]) -> bool:
    """Return whether a node has two handlers of this name, and declares the wrong one."""
    is_other = has_other_source(policy, active) or policy["pattern"] != active["pattern"]
    return is_other and bool(policy.get("has_namesake"))


def name_taken(active: Mapping[str, Any]) -> str:
    """Return the message for a handler that has the name of another."""
    origin = f" in {active['defined_in']}" if "defined_in" in active else ""
    return f'the name belongs to the handler for "{active["pattern"]}"{origin}'


def fallback(
    declared: Sequence[Declaration], packed_active: bytes, node: str
) -> Declaration | None:
    """Choose the successor of an active policy that nothing declares any more, or return None.

    `node` has made the newest declaration.
    """
    if any(agrees(each.packed, packed_active) for each in declared):
        return None
    active = msgpack.unpackb(packed_active)
    return max(
        (each for each in declared if not is_namesake(each.policy, active)),
        # Prefer one that can run, then the highest version, then the newest declaration.
        key=lambda each: (each.problem is None, each.policy["version"], each.node == node),
        default=None,
    )
