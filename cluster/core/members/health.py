"""The leader's view of its members, and which of them may be stopped.

Pure code, no I/O.
"""

from collections.abc import Collection, Iterable
from typing import Any

from cluster.core.raft.core import Core
from cluster.core.raft.membership import Member
from cluster.core.raft.peers import Hello
from tremula.errors import Rejected

HEALTHY, UNREACHABLE, STOPPING = "healthy", "unreachable", "stopping"
RECEIVING_SNAPSHOT, LAGGING = "snapshot", "lagging"


def describe(
    core: Core, now: float, stopping: Collection[str], candidates: Iterable[Hello]
) -> dict[str, Any]:
    """Return the leader's part of `member.health`."""
    members = [_describe_member(core, member, now, stopping) for member in core.members.members]
    return {
        "leader": core.name,
        "quorum": core.members.quorum,
        "failure_tolerance": max(len(_healthy_voters(members)) - core.members.quorum, 0),
        "entry_version": core.versions.agreed,
        "members": members,
        "waiting": [each.name for each in candidates if not core.members.has(each.name, each.uid)],
        "read_rounds": _read_rounds(core, members),
    }


def _read_rounds(core: Core, members: list[dict[str, Any]]) -> list[list[int]]:
    """Return the leader's newest round of heartbeats, and the newest that all healthy peers echoed.

    Each is `[term, round]`. The caller uses them to see whether the peers have responded since its
    request.
    """
    healthy = {each["name"] for each in members if each["state"] == HEALTHY}
    echoed = [peer.round for name, peer in core.progress().items() if name in healthy]
    return [[core.term, core.read_round], [core.term, min(echoed, default=core.read_round)]]


def _describe_member(
    core: Core, member: Member, now: float, stopping: Collection[str]
) -> dict[str, Any]:
    name = member.name
    progress = core.progress().get(name)  # the leader has none
    state = STOPPING if name in stopping else HEALTHY
    if progress is not None and not (progress.connected and core.is_responsive(name)):
        state = UNREACHABLE
    elif progress is not None and not core.has_caught_up(name):
        state = RECEIVING_SNAPSHOT if progress.snapshotting else LAGGING
    supported = core.versions.own if progress is None else core.versions.find(name)
    heard_at = now if progress is None else progress.heard_at
    return {
        "name": name,
        "role": member.role,
        "address": member.address,
        "state": state,
        "silent_ms": None if state == UNREACHABLE else int((now - heard_at) * 1000),
        "lag_entries": 0 if progress is None else max(core.commit_index - progress.match, 0),
        "snapshot_percent": progress.snapshot_percent if progress else None,
        "entry_version_max": supported and supported.newest,
        "held_entry_version": supported and supported.held,
    }


def check_stop(health: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Decide whether a quorum remains without the named members, or without any one voter."""
    members, quorum = health["members"], health["quorum"]
    if unknown := sorted(set(names) - {each["name"] for each in members}):
        raise Rejected("unknown_member", f"{unknown[0][:64]} is not a member of this cluster")
    remaining = sum(name not in names for name in _healthy_voters(members))
    if not names:
        remaining -= 1  # any one voter
    is_ok = remaining >= quorum
    subject = " and ".join(dict.fromkeys(names)) or "any one voter"
    verdict = f"{subject} can be stopped" if is_ok else f"stopping {subject} would lose the quorum"
    if not (is_ok or names):
        verdict = "stopping a healthy voter would lose the quorum"
    voters = [each for each in members if each["role"] == "voter"]
    reason = f"{verdict}: {remaining} of {len(voters)} voters would remain, and it takes {quorum}"
    unhealthy = [f"{each['name']}: {each['state']}" for each in voters if each["state"] != HEALTHY]
    if unhealthy:
        reason += f" ({', '.join(unhealthy)})"
    return {"ok_to_stop": is_ok, "reason": reason}


def _healthy_voters(members: list[dict[str, Any]]) -> list[str]:
    return [m["name"] for m in members if (m["role"], m["state"]) == ("voter", HEALTHY)]
