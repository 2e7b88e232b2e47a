"""The types that `@job` gives a function, so that type checkers follow its arguments and result."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol, Unpack, get_overloads

if TYPE_CHECKING:  # every client imports this module
    from tremula.jobs.options import JobOptions


DEFINITION: Final = "__tremula_job__"  # the attribute that has a function's `JobDefinition`
WORKFLOW: Final = "__tremula_workflow__"  # the further attribute of a function with `@workflow`


class Submittable[**P, Result](Protocol):
    """A function with `@job`, or the result of its `using`."""

    def using(
        self,
        *,
        queue: str | None = None,
        headers: dict[str, str] | None = None,
        **options: Unpack[JobOptions],
    ) -> Submittable[P, Result]:
        """Override options for one submission: `submit(send.using(delay="1m"), order)`."""

    def __tremula_job_types__(self, /, *args: P.args, **kwargs: P.kwargs) -> Result:
        """This exists only for type checkers."""


class JobFunction[**P, Result, Returned](Submittable[P, Result], Protocol):
    """A function with `@job`. Calling it directly runs only its own code."""

    __name__: str

    def __call__(self, job: Any, /, *args: P.args, **kwargs: P.kwargs) -> Returned: ...


def shows_first_overload[F: Callable[..., Any]](function: F) -> F:
    """Make `help` and the reference show a function's first overload instead of `*args`."""
    return _show_overload(function, 0)


def shows_last_overload[F: Callable[..., Any]](function: F) -> F:
    """Like `shows_first_overload`, where the last one is the most general."""
    return _show_overload(function, -1)


def _show_overload[F: Callable[..., Any]](function: F, index: int) -> F:
    shown = get_overloads(function)[index]
    shown.__doc__ = function.__doc__
    function.__dict__["__wrapped__"] = shown
    return function
