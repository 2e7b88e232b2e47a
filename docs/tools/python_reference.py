"""Render the pages of the Python reference, which python_pages.toml lists."""

import ast
import inspect
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, is_dataclass
from functools import cache
from pathlib import Path
from typing import is_typeddict

from docs.tools import python_source
from docs.tools.python_source import Definition, FunctionNode
from docs.tools.request_reference import render_markdown
from docs.tools.tables import escape, table

_CONTENTS = tomllib.loads(Path(__file__).with_name("python_pages.toml").read_text())
PAGES = _CONTENTS["pages"]
INTERNAL = {name: members.split() for name, members in _CONTENTS["internal"].items()}
_CLIENT = ":Client < :TrioClient"
_LINE_LENGTH_MAX = 100


@dataclass(frozen=True)
class Item:
    """A function or class on a page."""

    name: str
    value: object
    definition: Definition
    members: dict[str, Definition]
    is_blocking: bool = False


@cache
def read_item(path: str) -> Item:
    """Read one of the `names` of a page."""
    path, _, wrapped = path.partition(" < ")
    module, _, name = path.partition(":")
    value = _resolve(path)
    if not inspect.isclass(value):
        return Item(f"{module}.{name}".lstrip("."), value, python_source.read_function(value), {})
    name = name.removeprefix("Blocking")
    described = value
    members = python_source.read_members(value)
    if wrapped:
        members = python_source.read_facade(value, _resolve(wrapped))
        if "see `" in value.__doc__.lower():
            described = _resolve(wrapped)
    definition = Definition(python_source.read_class_description(described), described.__module__)
    internal = INTERNAL.get(name, [])
    if "__init__" in members and "__init__" not in internal and not wrapped:
        definition.signatures = members["__init__"].signatures
        definition.description += "\n\n" + members["__init__"].description
    public = {key: members[key] for key in members if key[0] != "_" and key not in internal}
    return Item(name, value, definition, public, is_blocking=bool(wrapped))


def items() -> list[Item]:
    return [read_item(path) for page in PAGES.values() for path in page["names"]]


def undescribed() -> Iterator[str]:
    """Yield the name and location of each public name that has no description."""
    for item in items():
        if not item.definition.description.strip():
            yield f"{item.name} ({item.definition.location})"
        for name, member in item.members.items():
            if not member.description:
                yield f"{item.name}.{name} ({member.location})"


def render_page(page: str) -> str:
    """Return the client's methods for a task, and then its functions and classes."""
    listed = [read_item(path) for path in PAGES[page]["names"]]
    functions = [item for item in listed if not inspect.isclass(item.value)]
    blocks = ["## Functions"] if functions else []
    for item in functions:
        blocks += [f"### `{item.name}`", *_describe(item.name, item.definition, is_blocking=False)]
    if "methods" in PAGES[page]:
        blocks.append("## Client methods")
        for name in PAGES[page]["methods"].split():
            blocks += _method(read_item(_CLIENT), name)
    for item in listed:
        if inspect.isclass(item.value):
            blocks += _class(item)
    return "\n\n".join(filter(None, blocks)).replace("BlockingClient", "Client")  # its public name


def _resolve(path: str) -> object:
    return pkgutil.resolve_name(f"tremula.{path}".replace(".:", ":"))


def _class(item: Item) -> Iterator[str]:
    yield f"## Class `{item.name}`"
    yield from _describe(item.name, item.definition, is_blocking=item.is_blocking)
    yield from _attributes(item)
    if item is not read_item(_CLIENT):  # its methods are on the pages of their tasks
        for name, member in item.members.items():
            if member.signatures:
                yield from _method(item, name)


def _method(item: Item, name: str) -> Iterator[str]:
    yield f"### `{item.name}.{name}`"
    yield from _describe(name, item.members[name], is_blocking=item.is_blocking)


def _attributes(item: Item) -> Iterator[str]:
    names = [name for name, member in item.members.items() if not member.signatures]
    if groups := _CONTENTS["groups"].get(item.name):
        if sorted(" ".join(groups.values()).split()) != sorted(names):
            raise ValueError(f"python_pages.toml must list each option of {item.name} in one group")
        for title, group in groups.items():
            yield f"### {title}"
            yield _attribute_table(item, group.split())
    elif names:
        yield _attribute_table(item, names)


def _attribute_table(item: Item, names: list[str]) -> str:
    rows = []
    for name in names:
        member = item.members[name]
        text = _link_pages(member.description[:1].upper() + member.description[1:].rstrip("."))
        if is_dataclass(item.value) and member.default and "field(" not in member.default:
            text += f". Default: `{member.default}`"
        # Not as code, where MkDocs would show the backslash of an escaped `|`.
        annotation = member.annotation.replace("[", r"\[")
        rows.append(
            (f"`{name}`", re.sub(r"\w+", lambda m: _link_type(m[0]), annotation), f"{text}.")
        )
    heading = "Option" if is_typeddict(item.value) else "Attribute"
    return table((heading, "Type", "Description"), rows)


def _describe(name: str, definition: Definition, *, is_blocking: bool) -> Iterator[str]:
    code = "\n".join(_signature(name, node, is_blocking) for node in definition.signatures)
    if code:
        yield f"```py\n{code}\n```"
    description = definition.description
    if is_blocking:
        description = re.sub(r"async (?=with|for|iterator)", "", description)
    for paragraph in description.split("\n\n"):
        if paragraph.startswith("    "):  # an example
            yield paragraph
        else:
            list_items = re.split(r"\n(?=- )", paragraph)
            yield _link_pages("\n".join(map(escape, list_items)))
    words = dict.fromkeys(re.findall(r"\w+", code))
    if types := [_link_type(word) for word in words if word in _type_links() and word != name]:
        yield f"Types: {', '.join(types)}."


def _signature(name: str, node: FunctionNode, is_blocking: bool) -> str:
    result = "" if node.name == "__init__" else f" -> {ast.unparse(node.returns)}"
    if any("contextmanager" in ast.unparse(each) for each in node.decorator_list):
        result = result.replace("Iterator", "ContextManager")
    elif isinstance(node, ast.AsyncFunctionDef) and not is_blocking:
        name = f"async {name}"
    if is_blocking:
        result = re.sub("Async|Trio", "", result)
    parameters = list(_parameters(node.args))
    line = f"{name}({', '.join(parameters)}){result}"
    if len(line) <= _LINE_LENGTH_MAX:
        return line
    return "\n".join([f"{name}(", *(f"    {each}," for each in parameters), f"){result}"])


def _parameters(arguments: ast.arguments) -> Iterator[str]:
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    for parameter, default in zip(positional, defaults, strict=True):
        if parameter.arg not in ("self", "cls"):
            yield _parameter(parameter, default)
            if parameter in arguments.posonlyargs[-1:]:
                yield "/"
    if arguments.vararg:
        yield f"*{ast.unparse(arguments.vararg)}"
    elif arguments.kwonlyargs:
        yield "*"
    yield from map(_parameter, arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    if arguments.kwarg:
        yield f"**{ast.unparse(arguments.kwarg)}"


def _parameter(parameter: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(parameter) + (f" = {ast.unparse(default)}" if default else "")


@cache
def _type_links() -> dict[str, str]:
    """Return the target for each class, and for each dict that a request returns."""
    results = re.findall(r'<a id="type-(\w+)">', render_markdown())
    links = {name: f"../requests.md#type-{name}" for name in results}
    for page, contents in PAGES.items():
        for item in map(read_item, contents["names"]):
            if inspect.isclass(item.value):
                links[item.name] = f"{page}.md#class-{item.name.lower()}"
    return links


def _link_type(name: str) -> str:
    return f"[{name}]({_type_links()[name]})" if name in _type_links() else name


def _link_pages(text: str) -> str:
    return re.sub(r"\bdocs/([\w/-]+)\.md(#[\w-]+)?", r"[\1](../../\1.md\2)", text)
