"""Find the parameters of a job or workflow function that its submitter may fill.

In `def send(job, db, user)`, the worker passes `job` (the context), a decorator may pass `db` (it
is *injected*), and the submitter passes `user`.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from inspect import Parameter, Signature
from itertools import dropwhile
from types import MethodType
from typing import Any, Final, NamedTuple

from tremula.values.signatures import signature_of

VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class Parameters(NamedTuple):
    """The parameters of a job or workflow function."""

    context: Parameter | None  # for the context or the run
    following: list[Parameter]  # those after it, including the injected ones
    injected: Sequence[str] = ()

    @property
    def submitted(self) -> list[Parameter]:
        return [each for each in self.following if each.name not in self.injected]


def split_parameters(function: Callable[..., Any], injected: Sequence[str]) -> Parameters:
    """Separate the context from the other parameters, without those that a wrapper lacks."""
    try:
        parameters = list(signature_of(function).parameters.values())
    except TypeError, ValueError:  # it has no signature
        parameters = []
    parameters = list(dropwhile(lambda each: each.name in injected, parameters))
    if not parameters:
        return Parameters(None, [])
    position = _position_of_context(function, parameters)
    context, *others = parameters[position:]
    for signature in wrapper_signatures(function):
        accepted = signature.parameters
        kept = [each for each in others if each.name in accepted]
        has_other_names = len(accepted) > position + 1 + len(kept)
        if not has_other_names and all(each.kind not in VARIADIC for each in accepted.values()):
            others = kept
    return Parameters(context, others, injected)


def wrapper_signatures(function: Any) -> Iterator[Signature]:
    """Yield the signatures of the wrappers around a function, from the outermost."""
    while is_decorated(function):
        with suppress(TypeError, ValueError):  # it is written in C
            yield signature_of(function, unwrap=False)
        inner = function.__wrapped__
        is_bound = isinstance(function, MethodType)
        function = MethodType(inner, function.__self__) if is_bound else inner


def is_decorated(function: object) -> bool:
    return hasattr(function, "__wrapped__")


def is_job_context(parameter: Parameter) -> bool:
    return "JobContext" in str(parameter.annotation)


def is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty and parameter.kind not in VARIADIC


def _position_of_context(function: Callable[..., Any], parameters: list[Parameter]) -> int:
    for position, each in enumerate(parameters):
        if is_job_context(each) and (position == 0 or is_required(each)):
            return position
    # A decorator in a class sees the method before it is bound.
    scope, _, _ = getattr(function, "__qualname__", "").rpartition(".")
    is_in_class = scope != "" and not scope.endswith("<locals>")
    is_method = is_in_class and parameters[0].name in ("self", "cls")
    return 1 if is_method and len(parameters) > 1 else 0
