"""Execute a node's copy of a module, which has its own state but must still agree with the test.

Each start of a simulated node executes the user's hook modules again (handlers.py), so that a crash
loses their globals. A plain copy would cause two problems:

- Its classes would differ from those that the test has imported, so `except`, `isinstance` and `==`
  would fail. Class creation is therefore intercepted, and reuses the original of each *value
  class*: an exception, enum or record that depends on none of the module's state.
- It would lack the test's mocks and other patches, so those are applied to the copy too.
"""

import builtins
import dataclasses
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple
from unittest.mock import NonCallableMock, patch

from pydantic import BaseModel

from simulation.testing.references import instructions, module_of
from tremula.runtime.loading.declarations import is_marked
from tremula.values.signatures import annotations_of

_GENERATED: Final = re.compile(
    r"__\w+__|_abc_impl|model_config|_fields|_field_defaults|_make|_replace|_asdict"
)
"""The attributes that Python or pydantic adds to a record class."""


def execute_copy(copy: ModuleType, original: ModuleType, outside: Collection[str]) -> None:
    """Fill an empty module. It keeps the original's stateless value classes, and its patches."""
    ours, theirs = vars(copy), vars(original)
    shared: list[type] = []
    build_class = builtins.__build_class__
    process_dataclass = vars(dataclasses)["_process_class"]

    def is_common(name: str) -> bool:
        """Return whether a global means the same to the test and to the node."""
        value = theirs.get(name)
        is_constant = name not in theirs or callable(value) or type(value) is ModuleType
        return is_constant and ours.get(name) is value and name not in outside

    # Replacing the classes afterwards would miss their uses on import, as in `retry_on=Declined`.
    def build_or_share(body: Any, name: str, /, *bases: Any, **options: Any) -> Any:
        known: Any = theirs.get(body.__qualname__) if body.__globals__ is ours else None
        if _is_class_of(original, known) and _has_bases(known, bases):
            needed = _needed_globals(known, body.__code__)
            if needed is not None and all(map(is_common, needed - {name})):
                shared.append(known)
                return known
        return build_class(body, name, *bases, **options)

    def process_once(cls: type, *args: Any, **options: Any) -> Any:
        return cls if cls in shared else process_dataclass(cls, *args, **options)

    assert copy.__spec__ is not None, "checked"
    assert copy.__spec__.loader is not None, "checked"
    with (
        patch.object(builtins, "__build_class__", build_or_share),
        patch.object(dataclasses, "_process_class", process_once),
    ):
        copy.__spec__.loader.exec_module(copy)
    _copy_patches(original, copy)
    for name, fresh in ours.items():
        if name in theirs and name not in outside and _is_copy_of(theirs[name], fresh):
            _copy_patches(theirs[name], fresh)


def is_mock(value: object) -> bool:
    if type(value) is FunctionType:
        value = vars(value).get("mock")  # as `autospec` makes it
    return issubclass(type(value), NonCallableMock)


def _is_class_of(module: ModuleType, value: object) -> bool:
    return issubclass(type(value), type) and module_of(value) == module.__name__


def _has_bases(cls: type, bases: tuple[object, ...]) -> bool:
    if bases == (NamedTuple,):
        return cls.__bases__ == (tuple,)
    return cls.__bases__ == (bases or (object,))


def _needed_globals(cls: type, body: CodeType) -> set[str] | None:
    """Return the globals on which a value class depends, or None if nodes must not share it."""
    if "__attrs_attrs__" in vars(cls) or "__is_pydantic_dataclass__" in vars(cls):
        return None  # the copy would apply their decorators a second time
    in_methods = set(_names_in(body, "LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL"))
    if issubclass(cls, BaseException | Enum):
        return in_methods
    if not _is_stateless_record(cls, body):
        return None
    # Annotations that are not quoted are nested code, like methods.
    quoted = " ".join(each for each in annotations_of(cls).values() if isinstance(each, str))
    loaded = _names_in(body, "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
    in_fields = {*loaded, *re.findall(r"\w+", quoted)}
    return in_methods | (in_fields - {"__name__", "__annotations__"})


def _is_stateless_record(cls: type, body: CodeType) -> bool:
    """A class variable or a decorated method could carry state across a crash."""
    if dataclasses.is_dataclass(cls):
        fields = [field.name for field in dataclasses.fields(cls)]
    elif issubclass(cls, BaseModel | tuple):
        fields = list(vars(cls).get("_fields", ()))
    else:
        return False
    return all(
        name in fields or _GENERATED.fullmatch(name) or _is_defined_in(body, value)
        for name, value in vars(cls).items()
    )


def _is_defined_in(body: CodeType, method: object) -> bool:
    function = _function_of(method)
    return function is not None and function.__code__ in body.co_consts


def _function_of(method: Any) -> FunctionType | None:
    if type(method) is property:
        method = method.fget
    elif type(method) in (classmethod, staticmethod):
        method = method.__func__
    return method if type(method) is FunctionType else None


def _names_in(code: CodeType, *operations: str) -> Iterator[str]:
    for step in instructions(code):
        if step.opname in operations:
            yield step.argval
        elif isinstance(step.argval, CodeType):
            yield from _names_in(step.argval, *operations)


def _is_copy_of(original: Any, fresh: Any) -> bool:
    """Return whether they are two versions of one class, or an instance of each."""
    if fresh is original or is_mock(fresh) or type(fresh) in (FunctionType, ModuleType):
        return False
    return _class_name(fresh) == _class_name(original)


def _class_name(value: Any) -> tuple[str, str]:
    cls = value if issubclass(type(value), type) else type(value)
    return module_of(cls), cls.__qualname__


def _copy_patches(original: object, copy: object) -> None:
    """Repeat the test's patches of a module, a class or an object on its counterpart."""
    fresh: dict[str, object] = {}
    for owner in (*reversed(type(copy).__mro__), copy):
        fresh |= _attributes(owner)
    for name, value in _attributes(original).items():
        if _is_patch(value, fresh.get(name)):
            with suppress(AttributeError, TypeError, ValueError):  # immutable, so never patched
                setattr(copy, name, value)


def _attributes(value: object) -> Mapping[str, object]:
    """Like `vars`, but without waking a lazy proxy."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except Exception:  # it has none, or a property of this name fails
        return {}


def _is_patch(value: object, fresh: object) -> bool:
    """Return whether the test has put `value` in the place of `fresh`. Other changes are state."""
    function = _function_of(fresh)
    if function is None:
        return is_mock(value) and not is_mock(fresh)
    if is_marked(function):
        return False
    replacement = _function_of(value)
    return callable(value) if replacement is None else replacement.__code__ != function.__code__
