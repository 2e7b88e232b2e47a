"""Find the modules that a function refers to, without running or importing anything.

The search follows the user's own code: globals, closures, imports, and those attributes of modules
and classes that the code names. It stops at libraries.

It is a breadth-first search over live objects. `_follow` yields the neighbours of an object, and
`_read` those that a function's bytecode mentions. The simulator uses the result to find the
loop of a scenario, and the modules whose start-up callbacks a hook needs.
"""

import dis
import gc
import inspect
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from importlib.machinery import PathFinder
from importlib.util import resolve_name
from itertools import pairwise
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, Final

from tremula.runtime.interpreter.modules import (
    MODULE_VARS,
    OWN_PACKAGES,
    is_user_file,
    namespace_of,
)

_OBJECTS_MAX: Final = 20_000  # per function, nearest first: globals may hold a lot of data
_ITEMS_MAX: Final = 200  # of one container
_HOLDERS: Final = (
    dict, list, tuple, set, partial, property, staticmethod, classmethod, CellType, MethodType,
    SimpleNamespace,
)  # fmt: skip
_NOT_USER_PACKAGES: Final = {*OWN_PACKAGES, *sys.stdlib_module_names}
# These bypass what a metaclass overrides.
_CLASS_VARS: Final = vars(type)["__dict__"].__get__
_CLASS_BASES: Final = vars(type)["__bases__"].__get__
_CLASS_MODULE: Final = vars(type)["__module__"].__get__


class References:
    """What a function refers to, directly or through the user's other code."""

    def __init__(self, function: Any) -> None:
        self.user_modules: set[str] = set()
        self.libraries: set[str] = set()  # the full names of their modules
        self._names: set[str] = {"__init__", "__call__", "__aenter__", "__aiter__", "__anext__"}
        # The function's package is the user's code even if it is installed.
        self._package = str(getattr(function, "__module__", "")).partition(".")[0]
        self._namespaces: list[Mapping[str, Any]] = []
        seen: dict[int, object] = {}
        pending = deque([function])
        while pending and len(seen) < _OBJECTS_MAX:
            if id(value := pending.popleft()) not in seen:
                seen[id(value)] = value
                with suppress(Exception):  # an object that resists inspection is no evidence
                    pending += self._follow(value)
            # Continue with those attributes of the user's modules and classes that the code names.
            if not pending:
                named = (each[name] for each in self._namespaces for name in self._names & {*each})
                pending += [each for each in named if id(each) not in seen]

    def _follow(self, value: Any) -> Iterator[object]:
        kind, module = type(value), module_of(value)  # isinstance would wake a lazy proxy
        namespace = value.__globals__ if kind is FunctionType else namespace_of(module)
        is_users = self._note(module, namespace.get("__file__"))
        if kind is FunctionType:
            yield from (value.__closure__, value.__defaults__, value.__kwdefaults__)
            if is_users:
                yield from self._read(value.__code__, namespace)
        elif is_users and issubclass(kind, ModuleType | type):
            self._namespaces.append(_CLASS_VARS(value) if issubclass(kind, type) else namespace)
            yield _CLASS_BASES(value) if issubclass(kind, type) else None
        elif is_users or issubclass(kind, _HOLDERS):
            yield from gc.get_referents(value)[:_ITEMS_MAX]  # its class and attributes, or items
        if callable(value):
            yield inspect.getattr_static(value, "__wrapped__", None)

    def _note(self, module: str, file: object) -> bool:
        """Record a module, and return whether it is the user's."""
        package = module.partition(".")[0]
        is_users = package == self._package and package not in _NOT_USER_PACKAGES
        is_namespace_package = file is None and "__path__" in namespace_of(module)
        is_users = is_users or is_namespace_package or is_user_file(file)
        (self.user_modules if is_users else self.libraries).add(module)
        return is_users

    def _read(self, code: CodeType, namespace: Mapping[str, Any]) -> Iterator[object]:
        """Record the names in some bytecode, and yield the globals and modules that it loads."""
        self._names.update(code.co_names)
        steps = instructions(code)
        for index, (before, step) in enumerate(pairwise(steps), 1):
            if step.opname == "LOAD_GLOBAL":
                yield namespace.get(step.argval)
            elif step.opname == "IMPORT_NAME":  # preceded by its level and the names after `import`
                with suppress(ImportError, SyntaxError, OSError):  # the function will report it
                    relative = "." * steps[index - 2].argval + step.argval
                    module = resolve_name(relative, namespace.get("__package__"))
                    for name in (module, *(f"{module}.{each}" for each in before.argval or ())):
                        yield from self._read_import(name)
            elif isinstance(step.argval, CodeType):
                yield from self._read(step.argval, namespace)

    def _read_import(self, module: str) -> Iterator[object]:
        """Follow an import inside a function, which may not have happened yet."""
        if module in sys.modules or module in self.user_modules:
            yield sys.modules.get(module)
            return
        spec: Any = None
        for part in module.split("."):
            spec = PathFinder.find_spec(part, spec and list(spec.submodule_search_locations or ()))
            if spec is None:
                return
        if spec.origin and self._note(module, spec.origin) and spec.origin.endswith(".py"):
            package = module if spec.submodule_search_locations else module.rpartition(".")[0]
            yield from self._read(spec.loader.get_code(spec.name), {"__package__": package})


def instructions(code: CodeType) -> list[dis.Instruction]:
    return [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]


def module_of(value: Any) -> str:
    """Return the name of a module, or of the module that defines a value or its class."""
    kind, name = type(value), None
    with suppress(AttributeError):  # a generated class may have no module
        if issubclass(kind, ModuleType):
            name = MODULE_VARS(value).get("__name__")
        elif kind is FunctionType:
            name = value.__globals__.get("__name__")  # decorators overwrite `__module__`
        else:
            name = _CLASS_MODULE(value if issubclass(kind, type) else kind)
    return name if type(name) is str else "builtins"
