"""Bugs that only make work wait, for no longer than a fault lasts or the recovery may take."""

from typing import Any

from cluster.core.server.fetching import Fetches
from cluster.features.handlers.suspicions import SilentNodes
from hooks.execution.membership.session import MemberSession
from pubsub.consumer_groups.membership import expire_now
from pubsub.group_state import handovers
from pubsub.jobs import lost_workers
from simulation.node.workloads.liveness.workload import RARER_POLLS
from tests.simulation.mutants.mutant import Mutant, edit
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.silence import SilenceMonitor


def lasting(kind: str) -> dict[str, Any]:
    """Return the options of a run whose only fault is this one."""
    return {
        "workloads": ("liveness",), "lasting_faults": (kind,), "faults": {}, "safety_s": 2.0,
        "membership_rate": 0.0, "member_ttl_ms": 10_000, "compact_entries": 0, "clients": 1,
        "limits": RARER_POLLS,
    }  # fmt: skip


def losing(fault: str, function: str) -> dict[str, Any]:
    """Return the options of a run in which only this happens to a job's worker."""
    return lasting("") | {"lasting_faults": (), "lost_worker": (fault, function)}


STALLS = r"a healthy \w+ stalls"
JOB_STALLS = "the job of a lost worker stalls"
LIVENESS_MUTANTS = [
    Mutant(
        edit(
            "a_client_stays_on_a_node_without_a_leader", Dispatcher._maybe_switch_endpoint,
            "len(self.connector.endpoints) > 1", "isinstance(error, Stopping)",
        ),
        STALLS, pinned=lasting("one_way_node"),
    ),
    Mutant(
        edit(
            "a_client_stays_on_a_silent_node", SilenceMonitor.check,
            "not link.pinged or link.has_upload_advanced", "True",
        ),
        STALLS, pinned=lasting("paused_node"),
    ),
    Mutant(
        edit(
            "a_lost_member_keeps_its_keys_twice_as_long", MemberSession._join_arguments,
            "self._limits.member_ttl_ms", "2 * self._limits.member_ttl_ms",
        ),
        STALLS, pinned=lasting("dead_node"),
    ),
    Mutant(
        edit("a_lost_node_is_not_suspected", SilentNodes.poll, "if core else", "if False else"),
        STALLS, pinned=lasting("dead_node"),
    ),
    Mutant(
        edit("a_worker_waits_for_its_own_lease", handovers.replaces, "own and", "False and"),
        STALLS, pinned=lasting("paused_node"),
    ),
    Mutant(
        edit("a_frozen_worker_gets_a_job", Fetches._unpark, "+ SILENT_S", "+ inf"),
        JOB_STALLS, pinned=losing("frozen", "plain"),
    ),
    Mutant(
        edit("a_restart_waits_for_the_lease", expire_now, "[row]", "[]"),
        JOB_STALLS, pinned=losing("restart", "plain"),
    ),
    Mutant(
        edit("a_silent_worker_keeps_its_jobs", lost_workers._may_repeat, "> 1", "> 100"),
        JOB_STALLS, pinned=losing("kill", "overlap"),
    ),
    Mutant(
        edit("every_job_overlaps", lost_workers.suspect, "has_overlap.find(job.name)", "True"),
        "attempts without overlap", pinned=losing("unplug", "plain"),
    ),
    Mutant(
        edit("a_pause_repeats_a_job", lost_workers.suspect, "has_overlap.find(job.name)", "True"),
        "attempts without overlap", pinned=losing("pause", "plain"),
    ),
    Mutant(
        edit("a_wrong_suspicion_is_a_loss", lost_workers.heartbeat, "losses - 1", "losses"),
        "counts 1 losses", pinned=losing("pause", "overlap"),
    ),
    Mutant(
        edit("a_suspected_death_is_no_loss", lost_workers._release, "= losses + 1", "= losses"),
        "counts 0 losses", pinned=losing("kill", "overlap"),
    ),
]  # fmt: skip
