"""Describe where and on which loop each function runs, and why.

The process that imports the user's code makes a `FunctionPlan` for each function, and sends it to
its supervisor (a worker or a node). The supervisor places jobs by these plans, and `cluster hook
info` shows them. A route identifies a function: by its queue and job names, or by None and a hook's
id.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from inspect import unwrap
from typing import Any, Final, NamedTuple

from tremula.runtime.api.decorators import CALLBACKS
from tremula.runtime.api.marks import MARK, function_name
from tremula.runtime.loading.callbacks import name_of
from tremula.runtime.loading.decisions import decide_loop
from tremula.runtime.loading.program import Handler
from tremula.runtime.project import Decision
from tremula.runtime.tasks.callables import is_async

OF_HOOKS: Final = Decision("none", "it is a hook")
PROCESSES: Final = {
    "process": "a process of its own",
    "async": "a process for async jobs",
    "workflows": "the process for sync workflows",
    "shared": "the jobs' shared process",
    "none": "the hooks' process",
    "worker": "the hooks' process of a worker",
    "each": "every process",
}
"""The kinds of processes, which include one for each `Isolation`."""


class FunctionPlan(NamedTuple):
    """The process and the event loop of one function, with the reasons."""

    name: str
    route: tuple[str | None, str | None] | None  # as in its `Handler`; a callback has none
    process: str  # a key of PROCESSES
    process_reason: str
    loop: str | None
    loop_reason: str
    warnings: Sequence[str] = ()

    @property
    def placement(self) -> str:
        """Its process, as `JobPool` names it."""
        return "process" if self.process == "async" else self.process

    def as_dict(self) -> dict[str, str | None]:
        """Return the fields that `hook info` and `hook validate` show."""
        return {
            "process": PROCESSES[self.process],
            "process_reason": self.process_reason,
            "loop": self.loop,
            "loop_reason": self.loop_reason,
        }

    def __str__(self) -> str:
        loop = f"on {self.loop}" if self.loop else "without an event loop"
        return f"in {PROCESSES[self.process]} ({self.process_reason}), {loop} ({self.loop_reason})"


def make_plans(handlers: Sequence[Handler]) -> list[FunctionPlan]:
    """Plan the user's handlers and callbacks."""
    plans = []
    for each in handlers:
        if each.isolation is not None or each.declaration is not None:  # otherwise it is built in
            name = each.names or f"the other jobs of {each.queue}"
            if each.in_group is not None:
                name = f"{each.in_group[0]}.{function_name(each.function)}"
            route = each.queue, each.names
            plans.append(plan_function(name, route, each.function, each.isolation or OF_HOOKS))
    for when, callback in CALLBACKS:
        if _is_awaited(callback):
            everywhere = Decision("each", f"it has @on_{when}")
            plans.append(plan_function(name_of(callback), None, callback, everywhere))
    return plans


def plan_of_group(name: str, functions: Sequence[FunctionPlan]) -> FunctionPlan:
    """Summarize the plans of a group's functions."""
    loops = {(each.loop, each.loop_reason) for each in functions}
    loop, reason = loops.pop() if len(loops) == 1 else (None, "it depends on the function")
    return FunctionPlan(name, (None, name), OF_HOOKS.value, OF_HOOKS.reason, loop, reason)


def describe_plans(plans: Iterable[FunctionPlan]) -> list[str]:
    """Return a line for each group of functions that run alike."""
    return _group((plan.name, f"runs {plan}") for plan in plans)


def warnings_of(plans: Iterable[FunctionPlan]) -> list[str]:
    """Return each warning once, with the functions that it concerns."""
    return _group((plan.name, warning) for plan in plans for warning in plan.warnings)


def plan_function(
    name: str,
    route: Any,
    function: Any,
    isolation: Decision,
    loop_of: Callable[[Any], Decision] = decide_loop,
) -> FunctionPlan:
    process = isolation.value
    if process == "process" and is_async(function):
        process = "async"
    if _is_awaited(function):
        loop = loop_of(function)
    elif hasattr(function, MARK):
        loop = Decision(None, "it is sync")
    else:
        loop = Decision("asyncio", "if the Django task is async")
    return FunctionPlan(
        name=name,
        route=route,
        process=process,
        process_reason=isolation.reason,
        loop=loop.value,
        loop_reason=loop.reason,
        warnings=[isolation.warning] if isolation.warning else [],
    )


def _is_awaited(function: Any) -> bool:
    """A sync decorator may return the coroutine of the function that it wraps."""
    return is_async(function) or is_async(unwrap(function))


def _group(named_texts: Iterable[tuple[str, str]]) -> list[str]:
    names: dict[str, list[str]] = defaultdict(list)
    for name, text in named_texts:
        names[text].append(name)
    return [f"{', '.join(dict.fromkeys(each))}: {text}" for text, each in names.items()]
