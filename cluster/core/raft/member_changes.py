"""Decide whether a leader may append a change of the members (thesis §4). Pure code."""

from cluster.core.raft.leader import Replicator
from cluster.core.raft.membership import Change, is_member_text
from tremula.errors import NotLeader, Rejected


def find_refusal(node: Replicator, change: Change, name: str, address: str) -> Exception | None:
    """Return why a change is refused, or None."""
    if change in ("added_learner", "moved") and not all(map(is_member_text, (name, address))):
        return Rejected("malformed", "a name or address is empty or too long")
    if not node.is_leader:
        return NotLeader(node.leader)
    if _is_change_pending(node):
        return Rejected("membership_change_pending", "another change is not yet committed")
    member = node.members.get(name)
    if change == "added_learner" and member is not None:
        return Rejected("member_exists", f"{name} is already a {member.role}")
    if change != "added_learner" and member is None:
        return Rejected("unknown_member", f"{name} is not a member of this cluster")
    if change == "promoted":
        return _find_promotion_refusal(node, name)
    return _find_removal_refusal(node, name) if change == "removed" else None


def _is_change_pending(leader: Replicator) -> bool:
    """An earlier leader's change may be pending until this term's first entry is applied."""
    return not leader.ready_to_lead or leader.members_index > leader.applied_index


def _find_promotion_refusal(leader: Replicator, name: str) -> Exception | None:
    if name in leader.members.voters:
        return Rejected("member_exists", f"{name} is already a voter")
    progress = leader.progress()[name]
    if not (progress.connected and leader.is_responsive(name) and leader.has_caught_up(name)):
        lag = leader.log.last.index - progress.match
        return Rejected("member_lags", f"{name} lacks {lag} entries, wait and try again")
    return None


def _find_removal_refusal(leader: Replicator, name: str) -> Exception | None:
    if name == leader.name:
        return Rejected("member_leads", f"{name} leads: transfer leadership first")
    remaining = leader.members.without(name)
    silent = [v for v in remaining.voters if v != leader.name and not leader.is_responsive(v)]
    if name in leader.members.voters and len(remaining.voters) - len(silent) < remaining.quorum:
        # Neither the removal nor any later entry could commit.
        detail = f"without {name} too few voters respond: {', '.join(silent)} do not"
        return Rejected("quorum_at_risk", f"{detail}; repair or remove them first")
    return None
