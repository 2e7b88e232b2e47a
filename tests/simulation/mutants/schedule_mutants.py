"""Bugs planted into schedules. Each breaks one guarantee of docs/reference/schedules.md."""

from cluster.features.schedules import admin as node_schedules
from hooks.schedules import firing, runs, timing
from hooks.schedules import state as schedule_state
from tests.simulation.mutants.mutant import Mutant, edit

SCHEDULES = {"workloads": ("schedules",)}

SCHEDULE_MUTANTS = [
    Mutant(
        edit("a_slot_fires_early", runs._fire,
             "(fires_ms or slot_ms) > apply.wall_ms", "False"),
        "fired early", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_stale_firing_counts", runs._fire,
             "schedule.slot_ms != slot_ms", "False"),
        "paused or over|or its pause|went from slot", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_missed_slot_is_lost", firing._firings,
             "slot, slot, 0", "slot, times[-2][0], 0"),
        "missed='all' fired", pinned=SCHEDULES,
    ),
    Mutant(
        edit("the_oldest_missed_slot_fires", firing._firings,
             "else slots[-1]", "else first_ms"),
        "missed='(latest|none)' fired", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_late_slot_fires_with_none", firing._firings,
             "> LATE_MS", "> 2 * LATE_MS"),
        "missed='none' fired", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_long_backlog_is_dropped", firing._is_clock_jump,
             "<= OUTAGE_MS_MAX", "<= 0"),
        "fired .* of the slots", pinned=SCHEDULES,
    ),
    Mutant(
        edit("jitter_is_too_long", timing.due_ms,
             "(timing.jitter_ms + 1)", "(timing.jitter_ms * 2)"),
        "is late by", pinned=SCHEDULES,
    ),
    Mutant(
        edit("an_excluded_day_fires", timing.next_slot,
             "day.isoformat() not in timing.excluded", "True"),
        "the next slot of|fired .* of the slots", pinned=SCHEDULES,
    ),
    Mutant(
        edit("cron_ignores_the_zone", timing.next_slot,
             "_zone(timing.zone)", "UTC"),
        "the first slot of|fired .* of the slots", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_schedule_fires_once_more", runs._fire,
             "(fires_ms is not None) >= times", "(fires_ms is not None) > times"),
        "shows: .*slot_ms|fired .* of the slots", pinned=SCHEDULES,
    ),
    Mutant(
        edit("an_identical_definition_resets", schedule_state.define,
             "apply.version < IDEMPOTENT_SINCE", "True"),
        "shows: ", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_change_ends_a_pause", schedule_state.store,
             "known is not None and known.is_paused", "False"),
        "shows: .*due_ms", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_pause_comes_one_failure_late", runs._record_outcome,
             "if failures ==", "if failures - 1 =="),
        "is_paused|or its pause", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_success_keeps_the_failures", runs._record_outcome,
             "if schedule.failures:", "if False:"),
        "'failures'", pinned=SCHEDULES,
    ),
    Mutant(
        edit("effects_apply_one_by_one", runs._apply_effects,
             "run_atomically(apply, operations)", "[apply.run(*each) for each in operations][-1]"),
        "the events of", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_backfill_includes_its_end", node_schedules.run,
             "before_ms=end_ms", "before_ms=end_ms + 1"),
        "no backfill", pinned=SCHEDULES,
    ),
    Mutant(
        edit("a_fired_slot_counts_as_skipped", firing._firings,
             "len(slots) - (not is_skipped)", "len(slots)"),
        "the skipped slots", pinned=SCHEDULES,
    ),
]  # fmt: skip
