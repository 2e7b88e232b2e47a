"""Convert a job function's arguments to a payload and back.

The payload is a JSON object with a member for each given argument, so that any client can write
it, and a later version of the function can add a parameter with a default.

For `def send(job, user: User, retries: int = 3)`, `submit(send, ann)` stores `{"user": {...}}`, and
the worker restores the `User` from the annotation.

Other decorators complicate this. They may supply parameters themselves, which are called
*injected*, and must be declared. Their *wrapper* may also accept only positional or only keyword
arguments, so `decode` tries several forms of the call.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from inspect import Parameter
from types import GenericAlias
from typing import Any, Final, NamedTuple, Optional

from tremula.jobs.parameters import (
    is_job_context,
    is_required,
    split_parameters,
    wrapper_signatures,
)
from tremula.values import typed_json
from tremula.values.typed_json.shapes import without_python_names

_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_NAMED: Final = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY, Parameter.VAR_KEYWORD)


class CallArguments(NamedTuple):
    """The arguments that follow the context."""

    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class UnknownArgument(LookupError):
    """The payload has an argument that the function lacks. A newer version may have it."""


class Arguments:
    """The parameters of a job function after its context. It is false if there are none."""

    def __init__(self, function: Callable[..., Any], injected: Sequence[str]) -> None:
        found = split_parameters(function, injected)
        context, others = found.context, found.submitted
        self.injected = injected
        self._function = function
        self._hints: dict[str, Any] = {}
        self._wrapper = next(wrapper_signatures(function), None)
        # Without the annotation or a required parameter, the optional ones are the function's own,
        # and a submitter must not set them.
        is_annotated = context is not None and is_job_context(context)
        self.is_typed = is_annotated or any(map(is_required, others))
        parameters = others if self.is_typed else []
        for each in parameters:
            if type(each.default).__module__ == "pydantic.fields":
                raise TypeError(f'parameter "{each.name}": use Field only inside a pydantic model')
        self._signature = inspect.Signature(parameters)
        # Injected parameters are gaps in a call, so the arguments after them go by keyword.
        self._with_injected = inspect.Signature(found.following)
        self._required = [each.name for each in parameters if is_required(each)]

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

    @property
    def is_none_ambiguous(self) -> bool:
        """Whether None is a valid first argument that differs from omitting it."""
        first = next(iter(self._signature.parameters.values()), None)
        if first is None or first.kind not in _POSITIONAL or first.default is None:
            return False
        return self._fits({first.name: None})

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, Any] | None:
        """Return the payload. Raises TypeError or ValueError if a worker could not restore it."""
        if (args or kwargs) and not self:
            raise TypeError(
                "the function takes no arguments; if they are all optional, annotate its"
                " first parameter as JobContext"
            )
        if not self:
            return None
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            if self._wrapper is not None:
                error.add_note("List the parameters that a decorator supplies in `injected`.")
            raise
        return self._encode(given)

    def _encode(self, given: Mapping[str, object]) -> dict[str, Any]:
        payload = {}
        for name, value in given.items():
            try:
                payload[name] = typed_json.encode_as(value, self._hint(name))
            except (TypeError, ValueError) as error:
                raise TypeError(f'argument "{name}": {error}') from None
        return payload

    def _fits(self, given: Mapping[str, object]) -> bool:
        """Return whether a worker would restore these arguments with their types."""
        try:
            self._encode(given)
        except TypeError:
            return False
        return all(self._hint(name) is not Any or typed_json.is_json(given[name]) for name in given)

    def decode(self, payload: object) -> CallArguments:
        """Return the arguments in a payload. Raises TypeError or UnknownArgument."""
        given = payload if isinstance(payload, dict) else {}
        missing = [name for name in self._required if name not in given]
        if missing:
            raise TypeError(f'expected a JSON object with the argument "{missing[0]}"')
        if given is not payload and payload not in (None, b"", ""):
            raise TypeError(f"expected a JSON object of arguments, got {type(payload).__name__}")
        bound = self._with_injected.bind_partial()
        for name, data in given.items():
            if name in self._signature.parameters:
                try:
                    hint = self._hint(name)
                    bound.arguments[name] = without_python_names(typed_json.decode, data, hint)
                except Exception as error:  # the validators of models may raise anything
                    raise TypeError(f'argument "{name}": {error}') from None
            else:
                raise UnknownArgument(f'the function has no parameter "{name}"')
        if self._wrapper is None:
            bound.apply_defaults()
            return CallArguments(bound.args, bound.kwargs)
        for call in self._forms_of(bound):
            with suppress(TypeError):
                self._wrapper.bind(None, *call.args, **call.kwargs)
                return call
        return CallArguments(
            bound.args, bound.kwargs
        )  # Python's own error says what the wrapper lacks

    def _forms_of(self, bound: inspect.BoundArguments) -> Iterator[CallArguments]:
        """Yield the ways to pass arguments to a wrapper, first those that add no defaults."""
        parameters = self._signature.parameters
        keywords = bound.kwargs
        if all(parameters[name].kind in _NAMED for name in keywords if name in parameters):
            yield CallArguments(bound.args, keywords)
            yield CallArguments((), dict(zip(parameters, bound.args, strict=False)) | keywords)
        args = []
        for name, each in parameters.items():
            if each.kind is Parameter.VAR_POSITIONAL:
                args += bound.arguments.get(name, ())
            elif each.kind not in _POSITIONAL:
                break
            elif name in bound.arguments or not is_required(each):
                args.append(bound.arguments.get(name, each.default))
            keywords.pop(name, None)
        yield CallArguments(tuple(args), keywords)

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
