"""Collect the Python API: exported names, and every class that their results lead to."""

import dataclasses
import dis
import enum
import importlib
import inspect
import re
import sys
import typing
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from typing import Any

from entries import Surface

MODULES = (
    "tremula", "tremula.effects", "tremula.errors", "tremula.testing", "tremula.outbox",
    "tremula.client",
)  # fmt: skip
OUTBOX_WRITERS = (
    "publish", "publish_later", "submit", "put", "delete", "txn", "start_workflow",
    "signal_workflow",
)  # fmt: skip
PACKAGES = ("tremula", "cluster", "hooks", "pubsub", "simulation")
# Reachable through attributes, but undocumented.
INTERNAL = ("Clients", "Dispatcher", "Driver", "JobLine")
PROTOCOLS = (
    "__enter__", "__aenter__", "__iter__", "__aiter__", "__next__", "__anext__", "__call__",
    "__getitem__", "__len__",
)  # fmt: skip


def collect(surface: Surface) -> None:
    exported: dict[Any, str] = {}
    for module_name in MODULES:
        names = dict(_exports(importlib.import_module(module_name)))
        surface.add(f"python module {module_name}", names)
        for name, value in names.items():
            if (
                module_name == "tremula"
                and name not in ("Rejected", "On")
                and hasattr(value, "kind")
            ):
                continue  # the snapshot knows the other concrete errors as `tremula.errors.NAME`
            if module_name == "tremula" and name.endswith("JobHandle"):
                continue  # the snapshot knows them by their bare names, as results of methods
            if name in ("AsyncHookContext", "AsyncJobContext"):
                continue  # aliases, which must not rename their classes
            if inspect.isclass(value) or inspect.isfunction(value):
                exported.setdefault(value, f"{module_name}.{name}")
    walker = _Walker(surface, exported)
    for value, name in exported.items():
        if inspect.isclass(value):
            walker.add_class(value)
        else:
            walker.add_function(name, value)
    outbox = importlib.import_module("tremula.outbox")
    surface.add("python module tremula.outbox", (n for n in OUTBOX_WRITERS if hasattr(outbox, n)))
    walker.add_function("tremula.outbox.inbox.record", outbox.inbox.record)
    for name in ("Relay", "Table"):
        walker.add_function(f"tremula.outbox.{name}", getattr(outbox, name).__init__)


def _exports(module: Any) -> Iterator[tuple[str, Any]]:
    """Without `__all__`, a module exports its exceptions and the functions that build effects."""
    if hasattr(module, "__all__"):
        yield from ((name, getattr(module, name)) for name in module.__all__)
        return
    for name, value in vars(module).items():
        if name.startswith("_") or not _is_ours(value):
            continue
        is_error = inspect.isclass(value) and issubclass(value, Exception)
        returns = str(getattr(value, "__annotations__", {}).get("return"))
        if is_error or name in ("Effect", "compare") or returns == "Effect":
            yield name, value


class _Walker:
    """Records classes and functions. Classes that are not exported go by their bare name."""

    def __init__(self, surface: Surface, exported: dict[Any, str]) -> None:
        self._surface = surface
        self._exported = exported
        self._seen: set[type] = set()

    def add_class(self, cls: type) -> None:
        if cls in self._seen or cls.__name__ in INTERNAL:
            return
        self._seen.add(cls)
        name = self._exported.get(cls, cls.__name__)
        members = {*_attributes(cls)}
        for base in filter(_is_ours, cls.__mro__):
            for field, annotation in get_annotations(base, format=Format.FORWARDREF).items():
                if not field.startswith("_"):
                    members.add(field)
                    self._follow(annotation, base.__module__)
            members.update(key for key in vars(base) if key[0] != "_" or key in PROTOCOLS)
            for generic in vars(base).get("__orig_bases__", ()):
                for argument in typing.get_args(generic):
                    if isinstance(argument, typing.ForwardRef):
                        self._follow(argument.__forward_arg__, base.__module__)
                    elif inspect.isclass(argument) and _is_ours(argument):
                        self.add_class(argument)
        for member in sorted(members):
            value = inspect.getattr_static(cls, member, None)
            if facade := getattr(value, "facade", None):
                self.add_class(facade)
            elif isinstance(value, property):
                self._follow(value.fget.__annotations__.get("return"), value.fget.__module__)
            elif inspect.isroutine(value) and member not in PROTOCOLS:
                members.remove(member)
                self.add_function(f"{name}.{member}", getattr(cls, member))
        bases = [self._exported.get(base) for base in cls.__mro__[1:]]
        bases += [base.__name__ for base in (Exception, tuple, dict) if issubclass(cls, base)]
        self._surface.add(
            f"python class {name}",
            [*members - {*getattr(cls, "_fields", ())}, *(f"<{base}>" for base in bases if base)],
            ordered=getattr(cls, "_fields", ()),
        )
        is_built_by_users = dataclasses.is_dataclass(cls) or issubclass(cls, Exception)
        if cls in self._exported and is_built_by_users and inspect.isfunction(cls.__init__):
            self.add_function(name, cls.__init__)

    def add_function(self, name: str, function: Any) -> None:
        original = inspect.unwrap(function)
        positional, keywords = [], []
        for parameter in inspect.signature(function).parameters.values():
            if parameter.kind is parameter.VAR_KEYWORD:
                keywords += _unpacked_keywords(parameter.annotation, original.__module__)
            elif parameter.kind is parameter.VAR_POSITIONAL:
                positional.append("*")
            elif parameter.name != "self":
                target = keywords if parameter.kind is parameter.KEYWORD_ONLY else positional
                target.append(parameter.name + _default(parameter.default))
        returns = _text(original.__annotations__.get("return"))
        if inspect.iscoroutinefunction(function):
            keywords.append("<async>")
        if container := re.match(r"(list|tuple|dict|int|bool|str|bytes)\b", returns):
            keywords.append(f"<returns>:{container[1]}")
        self._surface.add(f"python def {name}", keywords, ordered=positional)
        self._follow(returns, original.__module__)

    def _follow(self, annotation: object, module: str) -> None:
        for value in _resolve(annotation, module):
            if inspect.isclass(value) and _is_ours(value):
                self.add_class(value)


def _attributes(cls: type) -> Iterator[str]:
    """Yield the public attributes that the constructors of a class assign."""
    for base in filter(_is_ours, cls.__mro__):
        if inspect.isfunction(constructor := vars(base).get("__init__")):
            for step in dis.get_instructions(constructor):
                if step.opname == "STORE_ATTR" and not step.argval.startswith("_"):
                    yield step.argval


def _unpacked_keywords(annotation: object, module: str) -> list[str]:
    """Return the keys of `**options: Unpack[SomeTypedDict]`."""
    typed = [value for value in _resolve(annotation, module) if typing.is_typeddict(value)]
    keys = typed[0].__annotations__ if typed else {}
    # A key that takes None can replace a parameter with that default.
    optional = [key for key in keys if type(None) in typing.get_args(keys[key])]
    return ["**", *keys, *(f"{key}=None" for key in optional)]


def _resolve(annotation: object, module: str) -> list[Any]:
    """Look up the names in an annotation, which may be a string that cannot be evaluated."""
    owner, words = sys.modules[module], re.findall(r"\w+", _text(annotation))
    return [getattr(owner, word) for word in words if hasattr(owner, word)]


def _text(annotation: object) -> str:
    return annotation.__name__ if type(annotation) is type else str(annotation)


def _default(value: object) -> str:
    if value is inspect.Parameter.empty:
        return "!"
    if isinstance(value, enum.Enum):
        value = value.value
    is_literal = value in (None, ()) or isinstance(value, int | float | str | bytes)
    return f"={value!r}" if is_literal else "=..."


def _is_ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).partition(".")[0] in PACKAGES
