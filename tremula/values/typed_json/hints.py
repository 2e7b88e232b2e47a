"""Read and resolve type annotations."""

import inspect
import sys
from collections.abc import Iterator
from functools import lru_cache, partial
from types import SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from tremula.values.signatures import annotations_of
from tremula.values.typed_json.changes import warn_once

UNIONS: Final = (Union, UnionType)
_CONSTRAINTS: Final = ("annotated_types", "pydantic.")  # the modules that define them


class UnknownName(TypeError, NameError):
    """An annotation names a class that does not exist at run time."""


def annotation(function: Any, name: str) -> Any:
    """Return the type of a parameter or of "return", or Any. Raises TypeError if it is unknown."""
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    if hasattr(function, "__wrapped__"):
        function = inspect.unwrap(function)
    if not (inspect.isfunction(function) or inspect.isroutine(function)):  # the first is faster
        function = function.__call__
    hint = annotations_of(function).get(name, Any)
    if isinstance(hint, type):
        return hint
    # Only this one is resolved, because the others may name classes that are not imported.
    holder = SimpleNamespace(__annotations__={name: hint})
    return _evaluate(holder, function.__name__, getattr(function, "__globals__", {}))[name]


def attribute_annotation(kind: type, name: str) -> Any:
    """Like `annotation`, for an attribute of a class. Return None if it has none."""
    for base in kind.__mro__:
        if name in (declared := annotations_of(base)):
            holder = SimpleNamespace(__annotations__={name: declared[name]})
            scope = getattr(sys.modules.get(base.__module__), "__dict__", {})
            return _evaluate(holder, base.__name__, scope)[name]
    return None


@lru_cache(256)
def _class_hints(kind: type) -> dict[str, Any]:
    return _evaluate(kind, kind.__name__, None)


def _evaluate(owner: Any, name: str, scope: dict[str, Any] | None) -> dict[str, Any]:
    try:
        hints = get_type_hints(owner, scope, include_extras=True)
    except NameError as error:
        raise UnknownName(
            f"{error} in the annotations of {name}: import or define it at module level, and not"
            " under TYPE_CHECKING"
        ) from None
    metadata = [each for hint in hints.values() for each in _metadata_in(hint)]
    is_constrained = any(type(each).__module__.startswith(_CONSTRAINTS) for each in metadata)
    if is_constrained and not hasattr(owner, "__pydantic_core_schema__"):
        warn_once(
            f"the constraints in the annotations of {name} are not checked: use a pydantic model"
        )
    # A class may have other extras, such as NotRequired.
    return get_type_hints(owner, scope) if metadata or isinstance(owner, type) else hints


def _metadata_in(hint: Any) -> Iterator[object]:
    if get_origin(hint) is Annotated:
        yield from hint.__metadata__
    for each in get_args(hint):
        yield from _metadata_in(each)


def resolve(hint: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return the class, union, Literal or Any that an annotation stands for, and its arguments."""
    if hint is object:
        return Any, ()
    if isinstance(hint, type):
        return hint, ()
    kind: Any = get_origin(hint) or hint
    arguments = get_args(hint)
    if kind is Annotated or (kind is Final and arguments):
        return resolve(arguments[0])
    if isinstance(kind, type) or kind in UNIONS or kind is Literal:
        return kind, arguments
    if hasattr(kind, "__supertype__"):  # a NewType
        return resolve(kind.__supertype__)
    if hasattr(kind, "__value__"):  # a `type` statement
        bindings = dict(zip(kind.__type_params__, arguments, strict=False))
        return resolve(_substitute(kind.__value__, bindings))
    return resolve(type(None)) if hint is None else (Any, ())


def alternatives(hint: Any) -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each class that an annotation allows, with its arguments."""
    kind, arguments = resolve(hint)
    if kind in UNIONS:
        return [each for member in arguments for each in alternatives(member)]
    if kind is Literal:
        return [(type(value), ()) for value in arguments]
    return [(kind, arguments)]


def is_typed_dict(kind: type) -> bool:
    """Unlike `typing.is_typeddict`, also recognize those of `typing_extensions`."""
    return issubclass(kind, dict) and hasattr(kind, "__total__")


@lru_cache(256)
def required_keys(kind: Any) -> frozenset[str]:
    """Return those of a TypedDict. `__required_keys__` overlooks marks in string annotations."""
    required = set(kind.__required_keys__)
    for name, hint in get_type_hints(kind, include_extras=True).items():
        while get_origin(hint) not in (None, Required, NotRequired) and get_args(hint):
            hint = get_args(hint)[0]  # Annotated and ReadOnly may enclose the mark
        if get_origin(hint) is Required:
            required.add(name)
        elif get_origin(hint) is NotRequired:
            required.discard(name)
    return frozenset(required)


def field_hints(kind: Any, arguments: tuple[Any, ...]) -> dict[str, Any]:
    """Return the annotations of a class, with the arguments of a generic one filled in."""
    hints = dict(_class_hints(kind))
    for base in getattr(kind, "__orig_bases__", ()):
        generic = get_origin(base)  # as in class A(B[int])
        if generic is None:
            continue
        for name, inherited in field_hints(generic, get_args(base)).items():
            if hints[name] == _class_hints(generic)[name]:  # not overridden
                hints[name] = inherited
    if not arguments:
        return hints
    bindings = dict(zip(getattr(kind, "__parameters__", ()), arguments, strict=False))
    return {name: _substitute(hint, bindings) for name, hint in hints.items()}


def mapping_hints(arguments: tuple[Any, ...]) -> tuple[Any, Any]:
    """Return the annotations of a mapping's keys and values. A Counter has only the first."""
    keys, values, *_ = (*arguments, Any, Any)
    return keys, values


def tuple_hints(kind: Any, arguments: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the annotation of each item of a fixed-length tuple, and nothing for other types."""
    if not issubclass(kind, tuple) or ... in arguments:
        return ()
    if hasattr(kind, "_fields"):
        hints = field_hints(kind, arguments)
        return tuple(hints.get(name, Any) for name in kind._fields)
    return arguments


def _substitute(hint: Any, bindings: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return bindings.get(hint, hint)
    variables = getattr(hint, "__parameters__", ())
    if variables and get_origin(hint):
        return hint[tuple(bindings.get(each, each) for each in variables)]
    return hint
