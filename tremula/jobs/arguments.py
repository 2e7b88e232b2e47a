"""Convert a job function's arguments to a payload and back.

The payload is a JSON object with a member for each given argument, so that any client can write
it, and a later version of the function can add a parameter with a default.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from inspect import Parameter
from types import GenericAlias
from typing import Any, Final, Optional

from tremula.values import typed_json

_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class UnknownArgument(LookupError):
    """The payload has an argument that the function lacks. A newer version may have it."""


class Arguments:
    """The parameters of a job function after its context. It is false if there are none."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._hints: dict[str, Any] = {}
        # An untyped function may have been written for a release that ignored annotations.
        self.is_typed, parameters = _inspect(function)
        for each in parameters:
            if type(each.default).__module__ == "pydantic.fields":
                raise TypeError(f'parameter "{each.name}": use Field only inside a pydantic model')
        self._signature = inspect.Signature(parameters)
        self._required = [each.name for each in parameters if _is_required(each)]

    def __bool__(self) -> bool:
        return bool(self._signature.parameters)

    @property
    def takes_any_keyword(self) -> bool:
        parameters = self._signature.parameters.values()
        return any(each.kind is Parameter.VAR_KEYWORD for each in parameters)

    def keywords_after(self, args: Sequence[object]) -> set[str]:
        """Return the parameters that a keyword can still fill after these positional arguments."""
        return {
            each.name
            for position, each in enumerate(self._signature.parameters.values())
            if each.kind is Parameter.KEYWORD_ONLY
            or (each.kind is Parameter.POSITIONAL_OR_KEYWORD and position >= len(args))
        }

    @property
    def are_optional(self) -> bool:
        return not self._required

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
                payload[name] = typed_json.encode_as(value, self._hint(name))
            except (TypeError, ValueError) as error:
                raise TypeError(f'argument "{name}": {error}') from None
        return payload if self else None

    def decode(self, payload: object) -> inspect.BoundArguments:
        """Return the arguments in a payload. Raises TypeError or UnknownArgument."""
        given = payload if isinstance(payload, dict) else {}
        for name in self._required:
            if name not in given:
                raise TypeError(f'expected a JSON object with the argument "{name}"')
        if given is not payload and payload not in (None, b"", ""):
            raise TypeError(f"expected a JSON object of arguments, got {type(payload).__name__}")
        bound = self._signature.bind_partial()
        for name, data in given.items():
            if name in self._signature.parameters:
                try:
                    bound.arguments[name] = typed_json.decode(data, self._hint(name))
                except Exception as error:  # the validators of models may raise anything
                    raise TypeError(f'argument "{name}": {error}') from None
            else:
                raise UnknownArgument(f'the function has no parameter "{name}"')
        bound.apply_defaults()
        return bound

    def _hint(self, name: str) -> Any:
        """Resolved on first use, because it may name a class that is defined later, or never."""
        if name not in self._hints:
            parameter = self._signature.parameters[name]
            hint = typed_json.annotation(self._function, name)
            if parameter.kind is Parameter.VAR_POSITIONAL:
                hint = GenericAlias(tuple, (hint, ...))
            elif parameter.kind is Parameter.VAR_KEYWORD:
                hint = GenericAlias(dict, (str, hint))
            elif parameter.default is None and hint is not Any:  # as in `limit: int = None`
                hint = Optional[hint]  # noqa: UP045  # not every annotation supports `|`
            self._hints[name] = hint
        return self._hints[name]


def _inspect(function: Callable[..., Any]) -> tuple[bool, list[Parameter]]:
    """Return whether a function is a typed job, and the parameters that a submitter can set."""
    try:
        context, *others = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):  # it has no parameters, or no signature
        return False, []
    if "JobContext" in str(context.annotation):
        return True, others
    # Earlier releases allowed optional parameters, and ones that a decorator fills in. A submitter
    # must not be able to set those.
    is_decorated = hasattr(function, "__wrapped__")
    is_typed = any(map(_is_required, others)) and not is_decorated
    return is_typed, others if is_typed else []


def _is_required(parameter: Parameter) -> bool:
    return parameter.default is Parameter.empty and parameter.kind not in _VARIADIC
