"""Read the signatures and descriptions of the Python API from its source.

Introspection would lose the names of type aliases, and the descriptions of attributes. An attribute
is described by the string below it, by the comment beside or above it, or within `Annotated`.
"""

import ast
import inspect
import sys
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cache
from itertools import takewhile, zip_longest
from typing import Any

FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef
_PACKAGES = ("tremula", "simulation")


@dataclass
class Definition:
    """A function, or an attribute if it has no signatures."""

    description: str
    location: str
    signatures: list[FunctionNode] = field(default_factory=list)
    annotation: str = ""
    default: str = ""


def read_function(function: Any) -> Definition:
    if inspect.ismethod(function):
        constructor = deepcopy(read_members(function.__self__)[function.__name__])
        for node in constructor.signatures:  # in the place of `Self`
            node.returns = ast.Name(function.__self__.__name__.removeprefix("Blocking"))
        return constructor
    return _read_body(function.__module__, _parse(function.__module__).body)[function.__name__]


def read_class_description(cls: type) -> str:
    """Return the written docstring. `__doc__` may be one that `dataclass` has generated."""
    return ast.get_docstring(_class_node(cls)) or ""


@cache
def read_members(cls: type) -> dict[str, Definition]:
    """Return the members of a class, and then the inherited ones. A TypedDict has only its own."""
    members: dict[str, Definition] = {}
    for base in cls.__mro__:
        if base.__module__.startswith(_PACKAGES):
            for name, member in _read_body(base.__module__, _class_node(base).body).items():
                known = members.setdefault(name, member)
                known.description = known.description or member.description
    return members


def read_facade(facade: type, original: type) -> dict[str, Definition]:
    """Return the members of a blocking class, as the trio class that it wraps describes them."""
    members = dict(read_members(facade))
    for name, own in members.items():
        wrapped = read_members(original).get("aclose" if name == "close" else name)
        if wrapped is not None:
            members[name] = replace(
                wrapped,
                description=wrapped.description or own.description,
                annotation=wrapped.annotation or own.annotation,
            )
    return members


@cache
def _lines(module: str) -> list[str]:
    return inspect.getsource(sys.modules[module]).split("\n")


@cache
def _parse(module: str) -> ast.Module:
    return ast.parse("\n".join(_lines(module)))


def _class_node(cls: type) -> ast.ClassDef:
    classes = (node for node in _parse(cls.__module__).body if isinstance(node, ast.ClassDef))
    return next(node for node in classes if node.name == cls.__name__)


def _read_body(module: str, body: list[ast.stmt]) -> dict[str, Definition]:
    found = dict(_read_attributes(module, body))
    overloads: dict[str, list[FunctionNode]] = {}
    for node in body:
        if isinstance(node, ast.If):
            found |= _read_body(module, node.body)
        if not isinstance(node, FunctionNode):
            continue
        _inline_defaults(module, node.args)
        decorators = {ast.unparse(each).rpartition(".")[2] for each in node.decorator_list}
        definition = Definition(ast.get_docstring(node) or "", f"{module}:{node.lineno}")
        if "overload" in decorators:
            overloads.setdefault(node.name, []).append(node)
        elif decorators & {"property", "cached_property"}:
            found[node.name] = replace(definition, annotation=ast.unparse(node.returns))
        elif "setter" not in decorators:
            found[node.name] = replace(definition, signatures=overloads.get(node.name, [node]))
        if node.name == "__init__":
            found = dict(_read_constructor(module, node)) | found
    return found


def _inline_defaults(module: str, arguments: ast.arguments) -> None:
    """Replace the names of constants with their values, which a reader could not look up."""
    for defaults in (arguments.defaults, arguments.kw_defaults):
        for index, default in enumerate(defaults):
            if isinstance(default, ast.Name):
                value = getattr(sys.modules[module], default.id, None)
                is_integer = isinstance(value, int) and not isinstance(value, bool | Enum)
                if is_integer or type(value) in (str, float):
                    defaults[index] = ast.Constant(value)


def _read_constructor(module: str, node: FunctionNode) -> Iterator[tuple[str, Definition]]:
    """Yield the attributes that it assigns. One that stores a parameter has that one's type."""
    parameters = [*node.args.args, *node.args.kwonlyargs]
    types = {each.arg: ast.unparse(each.annotation) for each in parameters if each.annotation}
    for name, attribute in _read_attributes(module, node.body):
        if name.startswith("self."):
            annotation = attribute.annotation or types.get(attribute.default, "")
            yield name.removeprefix("self."), replace(attribute, annotation=annotation, default="")


def _comment(module: str, node: ast.stmt) -> str:
    lines = _lines(module)
    beside = lines[node.end_lineno - 1].partition("  # ")[2]
    preceding = map(str.strip, reversed(lines[: node.lineno - 1]))
    above = list(takewhile(lambda line: line.startswith("# "), preceding))
    return beside or " ".join(line.removeprefix("# ") for line in reversed(above))


def _read_attributes(module: str, body: list[ast.stmt]) -> Iterator[tuple[str, Definition]]:
    for node, following in zip_longest(body, body[1:]):
        match node:
            case ast.AnnAssign(target=target):
                targets = [target]
                annotation = ast.unparse(node.annotation)
            case ast.Assign(targets=targets, value=ast.Call(func=ast.Subscript(slice=argument))):
                annotation = ast.unparse(argument)  # as in `SharedAttribute[int]()`
            case ast.Assign(targets=targets):
                annotation = ""
            case ast.With():
                yield from _read_attributes(module, node.body)
                continue
            case _:
                continue
        match following:
            case ast.Expr(value=ast.Constant(value=str(text))):
                description = inspect.cleandoc(text)
            case _:
                description = _comment(module, node)
        if annotation.startswith("Annotated["):
            hint, declared = node.annotation.slice.elts
            annotation = ast.unparse(hint)
            description = declared.args[0].value
        attribute = Definition(
            description,
            location=f"{module}:{node.lineno}",
            annotation=annotation,
            default=ast.unparse(node.value) if node.value else "",
        )
        for target in targets:
            for name in target.elts if isinstance(target, ast.Tuple) else [target]:
                yield ast.unparse(name), attribute
