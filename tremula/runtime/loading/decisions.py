"""Decide how code runs: by the function's declaration, or the project's, or else by a guess.

A project with `runtime = "declared"` gets the plain default instead of a guess (docs/adr/0095).

The decisions are a function's event loop, its isolation (whose process and globals a job shares),
and preloading (whether processes are forks of one import). The guesses are in `compat`, which is
imported only when one is needed.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final

from tremula.runtime import project
from tremula.runtime.api.decorators import ISOLATION, LOOP
from tremula.runtime.interpreter.preloading import Preloading
from tremula.runtime.project import BY_DEFAULT, BY_FUNCTION, BY_PROJECT, Decision, Loop

DEFAULT_ISOLATION: Final = Decision("process", BY_DEFAULT)


def decide_loop(function: Any, *, follows_project: bool = True) -> Decision:
    """Decide between asyncio and trio. A guess is slow.

    Without `follows_project`, it ignores modules that the function does not refer to.
    """
    declared = getattr(function, LOOP, None)
    if declared in ("asyncio", "trio"):
        return Decision(declared, BY_FUNCTION)
    of_project = project.setting("loop")
    if project.is_declared():
        return Decision(of_project, BY_PROJECT) if of_project else Decision("asyncio", BY_DEFAULT)
    from tremula.runtime.compat.loops import guess_loop

    return guess_loop(function, of_project, follows_project=follows_project)


def choose_loop(function: Any, *, follows_project: bool = True) -> Loop:
    """Return only the value of `decide_loop`."""
    loop: Loop = decide_loop(function, follows_project=follows_project).value
    return loop


def declared_isolation(function: object) -> Decision | None:
    """Return a job's isolation, unless a node has to guess it."""
    if declared := getattr(function, ISOLATION, None):
        return Decision(declared, BY_FUNCTION)
    if of_project := project.setting("isolation"):
        return Decision(of_project, BY_PROJECT)
    return DEFAULT_ISOLATION if project.is_declared() else None


def decide_isolation(jobs: Mapping[str, object], hooks: Sequence[object]) -> dict[str, Decision]:
    """Decide the isolation of each of a node's jobs."""
    decided = {name: found for name in jobs if (found := declared_isolation(jobs[name]))}
    undeclared = {name: jobs[name] for name in jobs if name not in decided}
    if not undeclared:
        return decided
    from tremula.runtime.compat.shared_state import guess_isolation

    with_hooks = [jobs[name] for name in decided if decided[name].value == "none"]
    return decided | guess_isolation(undeclared, [*hooks, *with_hooks])


def bound_to_main_thread(functions: Sequence[object]) -> list[object]:
    """Return the functions for which a node runs trio in the main thread."""
    if project.is_declared():
        return []
    from tremula.runtime.compat.loops import needs_main_thread

    return [each for each in functions if needs_main_thread(each) and choose_loop(each) == "trio"]


def depends_on(function: object, callback: object) -> bool:
    """Return whether a function must not run until a start-up callback has succeeded."""
    if project.is_declared():
        return True
    from tremula.runtime.compat.references import References

    return bool(References(function).user_modules & References(callback).user_modules)


@cache
def preloading() -> Preloading:
    """Return this process's rules for the import. The first call must precede it."""
    if not project.guesses_preloading():
        return Preloading()
    from tremula.runtime.compat.preloading import GuessedPreloading

    return GuessedPreloading()
