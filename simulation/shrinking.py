"""Find a smaller fault schedule that still fails. The remaining faults are usually the cause.

This is delta debugging (Zeller and Hildebrandt, 2002): remove ever smaller parts of the schedule,
and keep each reduction that fails in the same way.
"""

from collections.abc import Callable

from simulation.replay import RunSpec, SeedOutcome


def shrink(failed: SeedOutcome, strikes: int, run: Callable[[RunSpec], SeedOutcome]) -> SeedOutcome:
    """Return the smallest failing run found. `strikes` is the length of the full schedule."""
    smallest = failed
    kept = list(failed.recipe.faults if failed.recipe.faults is not None else range(strikes))
    parts = 2
    while kept:
        size = -(-len(kept) // parts)
        for start in range(0, len(kept), size):
            rest = kept[:start] + kept[start + size :]
            tried = run(failed.recipe.with_faults(rest))
            if _is_same_failure(tried, failed):
                smallest, kept, parts = tried, rest, max(parts - 1, 2)
                break
        else:
            if size == 1:
                break
            parts = min(parts * 2, len(kept))
    return smallest


def _is_same_failure(tried: SeedOutcome, failed: SeedOutcome) -> bool:
    """Return whether two failures are of one kind.

    Only the first words count, since numbers and names differ.
    """
    return bool(tried.problem) and _kind(tried.problem) == _kind(failed.problem)


def _kind(problem: str) -> str:
    return problem.partition(":")[0]
