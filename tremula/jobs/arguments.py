"""Convert a job function's arguments to a payload and back.

The payload is a JSON object with a member for each given argument, so that any client can write
it, and a later version of the function can add a parameter with a default.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from inspect import Parameter
from types import GenericAlias
from typing import Any, Final

from tremula.values import typed_json

_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class UnknownArgument(LookupError):
    """The payload has an argument that the function lacks. A newer version may have it."""


class Arguments:
    """The parameters of a job function after its context. It is false if there are none."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        parameters = _parameters_of(function)
        self._signature = inspect.Signature(parameters)
        self._required = [each.name for each in parameters if _is_required(each)]

    def __bool__(self) -> bool:
        return bool(self._signature.parameters)

    @property
    def names(self) -> Collection[str]:
        return self._signature.parameters

    def are_complete(self, names: Collection[str]) -> bool:
        """Return whether the names include all required parameters."""
        return all(name in names for name in self._required)

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, Any] | None:
        """Return the payload. Raises TypeError or ValueError if a worker could not restore it."""
        if (args or kwargs) and not self:
            raise TypeError(
                "the function takes no arguments; if they are all optional, or it has another"
                " decorator, annotate its first parameter as JobContext"
            )
        payload = {}
        for name, value in self._signature.bind(*args, **kwargs).arguments.items():
            try:
                payload[name] = typed_json.encode_as(value, self._hints[name])
            except (TypeError, ValueError) as error:
                raise TypeError(f'argument "{name}": {error}') from None
        return payload if self else None

    def decode(self, payload: object) -> inspect.BoundArguments:
        """Return the arguments in a payload. Raises TypeError or UnknownArgument."""
        given = payload if isinstance(payload, dict) else {}
        for name in self._required:
            if name not in given:
                raise TypeError(f'expected a JSON object with the argument "{name}"')
        bound = self._signature.bind_partial()
        for name, data in given.items():
            if name in self._hints:
                try:
                    bound.arguments[name] = typed_json.decode(data, self._hints[name])
                except Exception as error:  # the validators of models may raise anything
                    raise TypeError(f'argument "{name}": {error}') from None
            elif self._required:  # otherwise the function may read the payload itself
                raise UnknownArgument(f'the function has no parameter "{name}"')
        bound.apply_defaults()
        return bound

    @cached_property
    def _hints(self) -> dict[str, Any]:
        """Resolved on first use, because they may name classes that are defined later."""
        hints = {}
        for name, parameter in self._signature.parameters.items():
            hint = typed_json.annotation(self._function, name)
            if parameter.kind is Parameter.VAR_POSITIONAL:
                hint = GenericAlias(tuple, (hint, ...))
            elif parameter.kind is Parameter.VAR_KEYWORD:
                hint = GenericAlias(dict, (str, hint))
            hints[name] = hint
        return hints


def _parameters_of(function: Callable[..., Any]) -> list[Parameter]:
    try:
        context, *others = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # it has no parameters, or no signature
        return []
    if "JobContext" in str(context.annotation):
        return others
    # Earlier releases allowed optional parameters, and ones that a decorator fills in. A submitter
    # must not be able to set those.
    is_decorated = hasattr(function, "__wrapped__")
    return others if any(map(_is_required, others)) and not is_decorated else []


def _is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty and parameter.kind not in _VARIADIC
