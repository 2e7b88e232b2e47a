"""Execute a node's copy of a module, which has its own state but must still agree with the test."""

import builtins
from collections.abc import Collection, Iterator
from contextlib import nullcontext
from dataclasses import is_dataclass
from enum import Enum
from types import CodeType, FunctionType, ModuleType
from typing import Any
from unittest.mock import NonCallableMock, patch

from hooks.registry import is_marked
from tremula.handlers.references import instructions, module_of


def execute_copy(copy: ModuleType, original: ModuleType, outside: Collection[str]) -> None:
    """Fill an empty module. It keeps the original's exceptions, enums and patches."""
    ours, theirs = vars(copy), vars(original)
    shared = {name: each for name, each in theirs.items() if _has_identity(each, original)}
    build_class = builtins.__build_class__

    def is_common(name: str) -> bool:
        """Return whether a global means the same to the test and to the node."""
        value = theirs.get(name)
        is_constant = name not in theirs or issubclass(type(value), type | ModuleType)
        return is_constant and ours.get(name) is value and name not in outside

    # Replacing the classes afterwards would miss their uses on import, as in `retry_on=Declined`.
    def build_or_share(body: Any, name: str, /, *bases: Any, **options: Any) -> Any:
        known = shared.get(body.__qualname__) if body.__globals__ is ours else None
        is_same = known is not None and known.__bases__ == bases
        if is_same and all(map(is_common, set(_globals_in(body.__code__)) - {name})):
            return known
        return build_class(body, name, *bases, **options)

    assert copy.__spec__ is not None, "checked"
    assert copy.__spec__.loader is not None, "checked"
    with patch.object(builtins, "__build_class__", build_or_share) if shared else nullcontext():
        copy.__spec__.loader.exec_module(copy)
    ours |= {name: each for name, each in theirs.items() if _is_patch(each, ours.get(name))}


def _has_identity(value: Any, module: ModuleType) -> bool:
    """Return whether it is one of the module's exception classes or enums."""
    if not issubclass(type(value), type) or module_of(value) != module.__name__:
        return False
    # The copy would apply their decorators a second time.
    is_generated = is_dataclass(value) or "__attrs_attrs__" in vars(value)
    return issubclass(value, BaseException | Enum) and not is_generated


def _globals_in(code: CodeType) -> Iterator[str]:
    for step in instructions(code):
        if step.opname.endswith("_GLOBAL"):
            yield step.argval
        elif isinstance(step.argval, CodeType):
            yield from _globals_in(step.argval)


def _is_patch(value: Any, fresh: Any) -> bool:
    """Return whether the test has put `value` in the place of `fresh`. Other changes are state."""
    if type(fresh) is not FunctionType:
        return _is_mock(value) and not _is_mock(fresh)
    is_same = type(value) is FunctionType and value.__code__ == fresh.__code__
    return callable(value) and not is_same and not is_marked(fresh)


def _is_mock(value: object) -> bool:
    return issubclass(type(value), NonCallableMock)
