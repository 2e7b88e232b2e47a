"""Planted bugs in leases and locks, in the state machine and in the client."""

from typing import Any

import pytest

from cluster.core.machine.machine import Machine
from cluster.core.raft.clock import ClusterClock
from cluster.features.leases import operations, table
from cluster.features.locks import queue
from tests.simulation.mutants.mutant import Mutant, edit
from tremula import TrioHeldLock
from tremula.client import TrioLease
from tremula.client.api.locks import Election
from tremula.client.connection.renewer import Renewer

CALM = {
    "faults": {}, "membership_rate": 0.0, "clients": 1, "think_s": 0.4, "safety_s": 3.0,
    "clock_skew_ms": 0, "clocks_off_ms": 0,
}  # fmt: skip
"""Short runs in which only clients fail."""
LEASES = {**CALM, "workloads": ("leases",)}
LOCKS = {**CALM, "workloads": ("locks",)}
LEASE_PROBE = {**LEASES, "safety_s": 0.25}
LOCK_PROBE = {**LOCKS, "safety_s": 0.25}
FAILOVERS = {**LEASES, "faults": {"majority": 1.0}, "fault_rate": 1.0}


def a_new_leader_renews_all_leases(patch: pytest.MonkeyPatch) -> None:
    """Every lease gets its whole TTL again after an election, as in etcd."""
    record_leader = Machine._record_leader

    def renew_all(self: Machine, *arguments: Any) -> Any:
        now_ms = self._apply.elapsed_ms
        self.connection.execute("UPDATE leases SET deadline_ms = ? + ttl_ms", (now_ms,))
        return record_leader(self, *arguments)

    patch.setattr(Machine, "_record_leader", renew_all)


LEASE_MUTANTS = [
    Mutant(
        edit("a_lease_ends_early", operations.grant, "+ ttl_ms,", "+ ttl_ms - 100,"),
        "the deadlines of leases", pinned=LEASES,
    ),
    Mutant(
        a_new_leader_renews_all_leases,
        "the deadlines of leases|the timer of kv.expire_leases", pinned=FAILOVERS,
    ),
    Mutant(
        edit("a_renewal_revives_a_lease", operations.renew, " AND deadline_ms > ?1", ""),
        "the leases that a renewal found gone", pinned=LEASES,
    ),
    Mutant(
        edit("time_without_a_leader_counts", ClusterClock.lead,
             "self._ticked_at = self._led_at = now",
             "self._elapsed = now * 1000; self._ticked_at = self._led_at = now"),
        "without a leader counted", pinned=FAILOVERS,
    ),
    Mutant(
        edit("the_elapsed_clock_is_slow", ClusterClock.tick, "* 1000.0", "* 700.0"),
        "outlived its TTL", pinned=LEASE_PROBE,
    ),
    Mutant(
        edit("a_key_is_left_behind", operations._delete,
             'kv WHERE id = ?", row_ids', 'kv WHERE id = ?", row_ids[:1]'),
        "the keys and their leases", pinned=LEASES,
    ),
    Mutant(
        edit("a_key_joins_an_expired_lease", table.attach_problem, "apply.elapsed_ms", "-1"),
        "which is gone", pinned=LEASES,
    ),
    Mutant(
        edit("a_renewal_makes_an_event", operations.renew,
             "changes = connection", "kv.store(apply, 'renewed', b''); changes = connection"),
        "the events of lease.renew", pinned=LEASES,
    ),
    Mutant(
        edit("a_client_counts_from_the_response", Renewer._renew,
             "= sent_at, None", "= trio.current_time(), None"),
        "before its client knew", pinned=LEASES,
    ),
    Mutant(
        edit("a_client_renews_too_late", Renewer._run, "uniform(0.9, 1)", "uniform(3, 4)"),
        "was lost in a healthy cluster", pinned=LEASE_PROBE,
    ),
    Mutant(
        edit("a_block_does_not_revoke_its_lease", TrioLease.aclose, "is None:", "is not None:"),
        "was not revoked", pinned=LEASE_PROBE,
    ),
    Mutant(
        edit("a_lock_has_two_holders", queue._promote,
             "holders < waiter.holders_max", "holders <= waiter.holders_max"),
        "too many holders|was acquired at once", pinned=LOCKS,
    ),
    Mutant(
        edit("the_newest_waiter_goes_first", queue._first, "token LIMIT", "token DESC LIMIT"),
        "overtook", pinned=LOCKS,
    ),
    Mutant(
        edit("a_lock_is_not_handed_over", queue.key_detached,
             "_promote(apply, contender.name)", "pass"),
        "was not handed to", pinned=LOCKS,
    ),
    Mutant(
        edit("an_expired_waiter_gets_the_lock", queue._promote, ", apply.elapsed_ms)", ", 0)"),
        "after its lease had ended", pinned=LOCK_PROBE,
    ),
    Mutant(
        edit("a_paused_holder_may_write", queue.is_held, "is not None and", "is None or"),
        "whether a write with token", pinned=LOCKS,
    ),
    Mutant(
        edit("a_fence_lasts_as_long_as_its_key", queue.is_held, ", apply.elapsed_ms)", ", 0)"),
        "whether a write with token", pinned=LOCKS,
    ),
    Mutant(
        edit("a_loss_makes_no_event", queue.key_detached,
             "_emit(apply, LOCK_LOST, contender, reason)", "pass"),
        "no event reports the end|too many holders", pinned=LOCKS,
    ),
    Mutant(
        edit("a_holder_runs_past_its_deadline", TrioHeldLock._lose, "self.on_lost()", "pass"),
        "kept running", pinned=LOCKS,
    ),
    Mutant(
        edit("a_check_passes_after_a_pause", TrioHeldLock.check, "self.lost or ", ""),
        "passed a check", pinned=LOCKS,
    ),
    Mutant(
        edit("the_next_waiter_is_not_woken", queue._promote,
             "apply.states[LockChanges].contenders.append(waiter.token)", "pass"),
        "was not woken", pinned=LOCK_PROBE,
    ),
    Mutant(
        edit("an_observer_sees_the_value_of_a_waiter", Election.observe,
             " or (leader and leader.key != event.key)", ""),
        "the observer", pinned=LOCKS,
    ),
]  # fmt: skip
