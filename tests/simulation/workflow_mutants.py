"""Bugs planted into workflows. Each breaks one guarantee."""

from cluster.features.workflows import background, journal, lifecycle, matching
from tests.simulation.mutant import Mutant, edit
from tremula.workflows.journal import Journal

QUIET = {"workloads": ("workflows",), "faults": {}, "membership_rate": 0.0, "safety_s": 4.0}
STUCK = "Workflows are done"

WORKFLOW_MUTANTS = [
    Mutant(
        edit("a_recorded_step_runs_again", Journal._read_page,
             'in page["entries"]:', 'in [e for e in page["entries"] if e["name"] != "first"]:'),
        "ran again", pinned=QUIET,
    ),
    Mutant(
        edit("a_wake_up_is_lost", matching.match_events, "if matches:", "if False:"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_join_fires_for_each_child", lifecycle._count_child,
             "state = 'waiting' AND completed + failed = total", "state != 'cancelled'"),
        "the steps of run", pinned=QUIET,
    ),
    Mutant(
        edit("a_join_never_fires", lifecycle._count_child, "= total", "> total"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_child_is_orphaned", background._cancel_child, "cancel_one(apply, *found)", "pass"),
        STUCK, pinned=QUIET,
    ),
    Mutant(
        edit("a_stale_step_is_accepted", journal.leased_run,
             "    return None", "    return table.find_run(apply.connection, run_id)"),
        "a stale worker", pinned=QUIET,
    ),
]  # fmt: skip
