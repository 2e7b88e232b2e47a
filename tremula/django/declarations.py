"""Find out from a module's source whether it declares a task, without running any of it.

A job names its task by import path, and importing any module that a submitter names would run
arbitrary code. So this parses the source, and follows the function's decorators through definitions
and imports until it reaches Django's `task`. A *path* is a dotted name, such as `shop.tasks.send`.
"""

import ast
import re
import sys
from collections.abc import Iterator
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, resolve_name
from typing import Final

MODULES_CACHED_MAX: Final = 64
NAMES_FOLLOWED_MAX: Final = 1_000  # a project's decorator is a few names away from Django's
_TASK_DECORATOR: Final = re.compile(r"django[._]tasks(\.base)?\.(task|Task)")
_Function = ast.FunctionDef | ast.AsyncFunctionDef


def declares_task(module: str, name: str) -> bool:
    """Return whether a function has the decorator `task`, or one whose definition uses that."""
    paths = [f"{module}.{used}" for each in _decorators(module, name) for used in _names(each)]
    for path in paths:  # a breadth-first search, which extends the list
        if _TASK_DECORATOR.fullmatch(path):
            return True
        if len(paths) < NAMES_FOLLOWED_MAX:
            paths.extend(sorted(set(_follow(path)).difference(paths)))
    return False


def _decorators(module: str, name: str) -> Iterator[ast.expr]:
    is_function = False
    for statement in _statements(module):
        if isinstance(statement, _Function) and statement.name == name:
            is_function = True
            yield from statement.decorator_list
        elif is_function and isinstance(statement, ast.Assign) and _defines(statement, name):
            yield statement.value  # as in `send = task(send)`


def _follow(path: str) -> Iterator[str]:
    """Yield the paths of everything that the definition of a path refers to."""
    parts = path.split(".")
    for length in range(1, len(parts)):
        module = ".".join(parts[:length])
        name, *attributes = parts[length:]
        for statement in _statements(module):
            if _defines(statement, name):
                for used in _names(statement):
                    yield f"{module}.{used}"
                    for inner in ast.walk(statement):
                        yield from _imported(module, inner, *used.split("."))
            else:
                yield from _imported(module, statement, name, *attributes)


def _imported(module: str, node: ast.AST, name: str, *attributes: str) -> Iterator[str]:
    """If a node imports a name, yield the full path of that name with its attributes."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            if name == (alias.asname or alias.name.partition(".")[0]):
                yield ".".join([alias.name if alias.asname else name, *attributes])
    elif isinstance(node, ast.ImportFrom):
        for alias in node.names:
            if (alias.asname or alias.name) in (name, "*"):
                package = module if _folders(module) else module.rpartition(".")[0]
                try:
                    source = resolve_name("." * node.level + (node.module or ""), package)
                except ImportError:  # the module may catch this, and try an absolute import
                    continue
                yield ".".join([source, alias.name if alias.asname else name, *attributes])


def _defines(statement: ast.AST, name: str) -> bool:
    if isinstance(statement, ast.Assign):
        return name in map(ast.unparse, statement.targets)
    if isinstance(statement, ast.AnnAssign):
        return name == ast.unparse(statement.target)
    return isinstance(statement, _Function | ast.ClassDef) and statement.name == name


def _names(node: ast.AST) -> set[str]:
    """Return the dotted names in a piece of code."""
    found = (each for each in ast.walk(node) if isinstance(each, ast.Name | ast.Attribute))
    return {text for text in map(ast.unparse, found) if text.replace(".", "").isidentifier()}


def _statements(module: str) -> list[ast.AST]:
    spec = _find(module)
    if spec is None or spec.loader is None or not hasattr(spec.loader, "get_source"):
        return []
    return _parse(spec.loader.get_source(spec.name) or "")


@lru_cache(MODULES_CACHED_MAX)
def _parse(source: str) -> list[ast.AST]:
    try:
        return list(_module_level(ast.parse(source)))
    except SyntaxError as error:
        raise ImportError(f"a module has a syntax error: {error}") from error


def _module_level(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the statements outside of functions and classes, also those under `if` or `try`."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.stmt):
            yield child
        if not isinstance(child, _Function | ast.ClassDef | ast.expr):
            yield from _module_level(child)


def _find(module: str) -> ModuleSpec | None:
    parent, _, name = module.rpartition(".")
    if not name or module.partition(".")[0] in sys.stdlib_module_names:
        return None
    if module in sys.modules:
        return getattr(sys.modules[module], "__spec__", None)
    if parent:  # `find_spec` would import it
        return PathFinder.find_spec(name, _folders(parent))
    return find_spec(name)


def _folders(package: str) -> list[str]:
    spec = _find(package)
    return list(spec.submodule_search_locations or []) if spec else []
