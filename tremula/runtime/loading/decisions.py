"""Decide how code runs: by the function's declaration, or the project's, or else by the default.

The decisions are a function's event loop, and its isolation (whose process and globals a job
shares). Neither depends on what its code contains (docs/adr/0095).
"""

from tremula.runtime import project
from tremula.runtime.api.decorators import ISOLATION, LOOP
from tremula.runtime.project import BY_DEFAULT, BY_FUNCTION, BY_PROJECT, Decision, Loop


def decide_loop(function: object) -> Decision:
    """Decide between asyncio and trio."""
    declared = getattr(function, LOOP, None)
    if declared in ("asyncio", "trio"):
        return Decision(declared, BY_FUNCTION)
    if of_project := project.setting("loop"):
        return Decision(of_project, BY_PROJECT)
    return Decision("asyncio", BY_DEFAULT)


def choose_loop(function: object) -> Loop:
    """Return only the value of `decide_loop`."""
    loop: Loop = decide_loop(function).value
    return loop


def decide_isolation(job: object) -> Decision:
    """Decide whose process a job shares."""
    if declared := getattr(job, ISOLATION, None):
        return Decision(declared, BY_FUNCTION)
    if of_project := project.setting("isolation"):
        return Decision(of_project, BY_PROJECT)
    return Decision("process", BY_DEFAULT)
