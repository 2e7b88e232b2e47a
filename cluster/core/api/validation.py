"""Validate incoming values against the types of the request table.

The client port and the gateway check the outline of a value: scalars, lists, and that a map is a
map. The feature that owns a map checks its content, because it must check the same content when it
comes from a configuration file or from the log. `Check.FIELDS` and `Check.NOTHING` override this.
"""

from collections.abc import Callable, Collection, Iterable
from functools import cache, partial, reduce
from operator import or_
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints, is_typeddict

from pydantic import BeforeValidator, TypeAdapter, ValidationError

from tremula.errors import LimitExceeded, Malformed
from tremula.events.topics import did_you_mean
from tremula.protocol import REQUEST_ITEMS_MAX
from tremula.requests.row import Argument
from tremula.requests.types.base import Check, Doc


class Validator:
    """Checks the values of one argument or field."""

    def __init__(self, argument: Argument) -> None:
        self.name = argument.name
        self.is_optional = argument.is_optional
        self.outline = _outline(without_null(argument.type) if self.is_optional else argument.type)
        self._validate = _compile(self.outline)

    def check(self, value: Any) -> None:
        """Raise Malformed or LimitExceeded if a value does not have the type."""
        try:
            self._validate(value, strict=True)
        except ValidationError as error:
            raise Malformed(_explain(self.name, error)) from None


def fields_of(mapping: Any) -> tuple[Argument, ...]:
    """Return the fields of a TypedDict."""
    return tuple(
        Argument(name, _without_qualifier(hint), name not in mapping.__required_keys__)
        for name, hint in get_type_hints(mapping, include_extras=True).items()
    )


def check_names(given: Collection[str], known: Collection[str], required: Iterable[str]) -> None:
    """Raise Malformed for an unknown or a missing name."""
    for name in given:
        if name not in known:
            expected = f"; expected one of {', '.join(known)}" if known else "; remove it"
            hint = did_you_mean(str(name), known) or expected
            raise Malformed(f'unknown field "{name!s:.256}"{hint}')
    for name in required:
        if name not in given:
            raise Malformed(f"{name} is required")


def without_null(hint: Any) -> Any:
    """Return a type without its `| None`."""
    origin, args = get_origin(hint), get_args(hint)
    if origin is Annotated:
        return Annotated[without_null(args[0]), *args[1:]]
    if origin in (Union, UnionType):
        return reduce(or_, (each for each in args if each is not type(None)))
    return hint


def _without_qualifier(hint: Any) -> Any:
    is_qualified = getattr(get_origin(hint), "_name", "") in ("Required", "NotRequired")
    return get_args(hint)[0] if is_qualified else hint


def _outline(hint: Any) -> Any:
    """Reduce a type to the part that is checked on arrival."""
    origin, args = get_origin(hint), get_args(hint)
    if origin is Annotated:
        if Check.NOTHING in args:
            return Any
        if Check.FIELDS in args:
            return Annotated[Any, BeforeValidator(_fields_check(args[0]))]
        constraints = [each for each in args[1:] if not isinstance(each, Doc)]
        return Annotated[_outline(args[0]), *constraints] if constraints else _outline(args[0])
    if origin in (Union, UnionType):
        return reduce(or_, map(_outline, args))
    if origin is list:
        return Annotated[origin[_outline(args[0])], BeforeValidator(_check_length)]
    return dict[str, Any] if origin is dict or is_typeddict(hint) else hint


@cache
def _compile(outline: Any) -> Callable[..., Any]:
    return TypeAdapter(outline).validator.validate_python


def _fields_check(mapping: Any) -> Callable[[Any], Any]:
    fields = {each.name: Validator(each._replace(is_optional=False)) for each in fields_of(mapping)}
    return partial(_check_fields, fields, sorted(mapping.__required_keys__))


def _check_fields(fields: dict[str, Validator], required: list[str], value: Any) -> Any:
    if not isinstance(value, dict):
        raise ValueError("expected a map")
    check_names(value, fields, required)
    for name, each in value.items():
        fields[name].check(each)
    return value


def _check_length(value: Any) -> Any:
    """Refuse a list that no node would accept, without going through it."""
    if isinstance(value, list) and len(value) > REQUEST_ITEMS_MAX:
        raise LimitExceeded("request_items_max", len(value), REQUEST_ITEMS_MAX)
    return value


def _explain(name: str, error: ValidationError) -> str:
    """Describe the first problem. A union reports one for each of its alternatives."""
    problems = error.errors(include_url=False, include_input=False, include_context=False)
    paths = ["".join(f"[{at}]" for at in each["loc"] if type(at) is int) for each in problems]
    messages = [each["msg"] for each, path in zip(problems, paths, strict=True) if path == paths[0]]
    # These prefixes are pydantic's.
    if messages[0].startswith("Value error, "):
        return f"{name}{paths[0]}: {messages[0].removeprefix('Value error, ')}"
    expected = dict.fromkeys(each.removeprefix("Input should be ") for each in messages)
    return f"{name}{paths[0]} must be {' or '.join(expected)}"
