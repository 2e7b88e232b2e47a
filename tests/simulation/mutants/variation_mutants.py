"""Bugs that show only with small limits or unusual traffic, or to a check from outside."""

import pytest

from cluster.core.machine import kv, publishing
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.machine import Machine
from cluster.core.machine.sessions import Sessions
from cluster.core.raft.consensus import Consensus
from cluster.core.raft.core import Core
from cluster.core.raft.membership import Membership
from cluster.core.raft.proposals import Proposals
from cluster.core.raft.replication import ReplicationProgress
from pubsub.apply import Apply
from pubsub.consumer_groups import group_control
from pubsub.log import Tail
from tests.simulation.mutants.mutant import Mutant, edit

PLAIN = "caches and fast paths"
CALM = {"faults": {}, "membership_rate": 0.0, "safety_s": 4.0}
SHARED = {**CALM, "workloads": ("shared_keys",), "think_s": 0.05}


def a_rollback_keeps_the_cache(patch: pytest.MonkeyPatch) -> None:
    """Keys are served with the values of a batch that was refused."""
    patch.setattr(ApplyContext, "atomically", Apply.atomically)


RAFT_MUTANTS = [
    # limits and backlogs
    Mutant(edit("the_window_never_reopens", ReplicationProgress.acknowledged,
                "self.in_flight_bytes -= ", ""), "window is not empty"),
    Mutant(edit("a_bundle_is_split", Proposals.take,
                "head.origin is not taken[-1].origin", "True"), "out of range|is missing"),
    Mutant(edit("a_full_leader_drops_a_bundle", Core._receive_forward,
                'self._refuse(sender, message["id"], overloaded=True)', "pass"), "no response"),
    # the members, from outside
    Mutant(edit("half_of_the_voters_are_a_quorum", Membership.__init__,
                "len(self.voters) // 2 + 1", "(len(self.voters) + 1) // 2"), "on the disks of"),
    Mutant(edit("a_truncation_keeps_the_members", Consensus._truncate,
                "self.members_index >= index", "False"), "uses the members"),
    Mutant(edit("a_candidate_forgets_voters", Consensus._campaign,
                "self.members.voters", "self.members.voters[:3]"), "is elected by", nodes=5),
    # progress
    Mutant(edit("every_stall_restarts_the_election_timer", Consensus.compensate_stall,
                "self._compensated_stalls += 1", "pass"), "not live"),
    Mutant(edit("a_candidate_completes_a_transfer", Core._leader_changed,
                "self._leaderless_since = now",
                "if self._transfer and self._transfer.is_sent:"
                " self._end_transfer(self._transfer, None)"),
           "its target has not led"),
    Mutant(edit("a_failed_transfer_gets_no_response", Core._drive_transfer,
                "self._fail_transfer(transfer)", "self._transfer = None"), "no response"),
]  # fmt: skip
"""For the core level, with whatever options a seed draws."""

VARIATION_MUTANTS = [
    Mutant(edit("a_full_cache_keeps_an_old_row", ApplyContext.cache_row, "rows.clear()", "return"),
           f"NotLinearizable|{PLAIN}",
           pinned={**CALM, "limits": {"cluster.core.machine.apply_context:ROWS_MAX": 1}}),
    Mutant(edit("the_tail_evicts_from_its_middle", Tail.append,
                "batches.popleft()", "batches[1]; del batches[1]"), "has a gap|the cached event",
           pinned={**CALM, "limits": {"pubsub.log:Tail.events_max": 8}}),
    Mutant(edit("a_reloaded_session_forgets_its_requests", Sessions._load, "sorted(seen)", "()"),
           "when it was resent",
           pinned={**CALM, "interference": ("resends",),
                   "limits": {"cluster.core.machine.sessions:Sessions.windows_max": 1}}),
    Mutant(edit("a_bulk_put_keeps_the_ttl", kv.put_each, "expires_ms is not None or ", ""),
           f"{PLAIN}|shared", pinned=SHARED),
    Mutant(edit("a_bulk_put_skips_hooks_on_keys", kv.put_each,
                "key.startswith(fed_prefixes)", "False"),
           f"without {PLAIN}|on_keys", pinned={**CALM, "workloads": ("mirrors",)}),
    Mutant(edit("a_large_value_leaves_the_cache_stale", ApplyContext.cache_row,
                "rows.pop(key, None)", "pass"), f"{PLAIN}|shared", pinned=SHARED),
    Mutant(edit("a_bulk_publish_drops_the_content_type", publishing.publish_plain,
                "(payload, kind, None)", "(payload, None, None)"), PLAIN, pinned=SHARED),
    Mutant(edit("a_resent_series_is_applied_again", Machine._run_each,
                "if result is NEW:", "if result is NEW or type(result) is int:"),
           "when it was resent", pinned={**SHARED, "interference": ("resends",)}),
    Mutant(edit("a_skip_is_not_recorded", group_control._skip_partitioned,
                "_complete_above(apply, row.id, number, revision)", "True"),
           "the outcomes of event", pinned={**CALM, "workloads": ("controls",)}),
    Mutant(a_rollback_keeps_the_cache, f"NotLinearizable|{PLAIN}",
           pinned={**CALM, "interference": ("rollbacks",)}),
]  # fmt: skip
