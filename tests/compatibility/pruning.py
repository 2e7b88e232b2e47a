"""Reduce a release's tests to those that use only the public API.

An import of an internal name is removed, and so is every top-level statement that depends on it:
directly, through a helper of any module, or through a fixture. The other tests of that module
remain, with their line numbers. So moving internal code neither breaks nor drops a public test.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

PACKAGES: Final = ("cluster", "hooks", "pubsub", "simulation", "tremula")
PUBLIC_MODULES: Final = (
    "tremula", "tremula.client", "tremula.client.asyncio", "tremula.client.blocking",
    "tremula.client.effects", "tremula.django.options", "tremula.effects", "tremula.errors",
    "tremula.outbox", "tremula.outbox.inbox", "tremula.testing", "cluster.client", "cluster.errors",
    "hooks", "hooks.effects",
)  # fmt: skip
DOCUMENTED_VALUES: Final = (
    "cluster.cli.console.output.Output",  # makes the sessions of the guides print as on a terminal
    "cluster.gateway.requests.route_call.PREFIX",
)
"""Internal names that stand for something public, and that many tests use."""
MOVED_VALUES: Final = {
    ("cluster.gateway.call", "PREFIX"): ("cluster.gateway.requests.route_call", "PREFIX"),
}
"""The module and name of such a value in a release, and today."""
PRIVATE_ATTRIBUTE: Final = re.compile(r"_(?!_|asdict$|exit$|fields$|replace$)")
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)


class Pruner:
    """Edits the tests of the release in `root`. The files in `harness` may use internal names."""

    def __init__(self, root: Path, harness: Collection[str]) -> None:
        self._root = root
        self._removed: dict[Path, set[str]] = {root / name: set() for name in harness}
        self._exports = dict(self._find_exports()) | MOVED_VALUES

    def prune(self, file: Path) -> set[str]:
        """Prune a module and the helpers that it imports. Return the names that it has lost."""
        if file in self._removed:
            return self._removed[file]
        removed = self._removed[file] = set()
        source = file.read_text()
        lines = source.split("\n")
        statements = []
        for statement in _parse(source).body:
            if isinstance(statement, ast.Import | ast.ImportFrom):
                imports = self._public_imports(statement)
                removed.update(name for name, line in imports.items() if line is None)
                _replace(lines, statement, "; ".join(filter(None, imports.values())))
            else:
                statements.append(statement)
        own_names = {name for statement in statements for name in defined_names(statement)}
        fixtures = self._removed_fixtures(file) - own_names
        while internal := [s for s in statements if self._is_internal(s, removed, fixtures)]:
            for statement in internal:
                statements.remove(statement)
                removed.update(defined_names(statement))
                _replace(lines, statement, "")
        file.write_text("\n".join(lines))
        return removed

    def _removed_fixtures(self, file: Path) -> set[str]:
        folders = file.relative_to(self._root).parents
        conftests = (self._root / folder / "conftest.py" for folder in folders)
        return {name for each in conftests if each.exists() for name in self.prune(each)}

    def _is_internal(self, statement: ast.stmt, removed: set[str], fixtures: set[str]) -> bool:
        if isinstance(statement, FUNCTIONS):
            parameters = {parameter.arg for parameter in statement.args.args}
            if parameters & (removed | fixtures):
                return True
        for node in ast.walk(statement):
            match node:
                case ast.Name(name) if name in removed:
                    return True
                case ast.Attribute(owner, name) if PRIVATE_ATTRIBUTE.match(name):
                    if ast.unparse(owner) != "self":
                        return True
                case ast.Import() | ast.ImportFrom():
                    if None in self._public_imports(node).values():
                        return True
        return False

    def _public_imports(self, statement: ast.Import | ast.ImportFrom) -> dict[str, str | None]:
        """Map each imported name to a statement that imports it, or to None if it is internal."""
        imports: dict[str, str | None] = {}
        for alias in statement.names:
            name = alias.asname or alias.name
            imports[name] = None
            if isinstance(statement, ast.Import):
                if alias.name in PUBLIC_MODULES or not _is_product(alias.name):
                    imports[name] = f"import {ast.unparse(alias)}"
                continue
            path = statement.module or "", alias.name
            module, original = self._exports.get(path, path)
            if self._is_public(module, original):
                imports[name] = f"from {module} import {original} as {name}"
        return imports

    def _is_public(self, module: str, name: str) -> bool:
        path = f"{module}.{name}"
        if path in PUBLIC_MODULES or path in DOCUMENTED_VALUES:
            return True
        submodule = self._file(path)
        if _is_product(module):
            return module in PUBLIC_MODULES and submodule is None
        if submodule is not None:
            return not self.prune(submodule)
        helper = self._file(module)
        return helper is None or name not in self.prune(helper)

    def _find_exports(self) -> Iterator[tuple[tuple[str, str], tuple[str, str]]]:
        """Yield the internal module and name of each export, with its public module and name."""
        for public in PUBLIC_MODULES:
            file = self._file(public)
            if file is None or file.name != "__init__.py":
                continue
            source = file.read_text()
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.ImportFrom) and node.module:
                    for alias in node.names:
                        exported = alias.asname or alias.name
                        if f'"{exported}"' in source:  # in `__all__`
                            yield (node.module, alias.name), (public, exported)

    def _file(self, module: str) -> Path | None:
        path = self._root.joinpath(*module.split("."))
        return next(filter(Path.exists, (path.with_suffix(".py"), path / "__init__.py")), None)


def _is_product(module: str) -> bool:
    return module.partition(".")[0] in PACKAGES


def _parse(source: str) -> ast.Module:
    """Parse a module, without the annotations of functions if it never evaluates them."""
    module = ast.parse(source)
    if "\nfrom __future__ import annotations" in source:
        for node in ast.walk(module):
            if isinstance(node, ast.arg):
                node.annotation = None
            elif isinstance(node, FUNCTIONS):
                node.returns = None
    return module


def defined_names(statement: ast.stmt) -> set[str]:
    if isinstance(statement, (*FUNCTIONS, ast.ClassDef)):
        return {statement.name}
    names = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
    return {name.id for name in names if isinstance(name.ctx, ast.Store)}


def _replace(lines: list[str], statement: ast.stmt, line: str) -> None:
    """Replace a statement and its decorators with one line, and keep the number of lines."""
    decorators = getattr(statement, "decorator_list", None)
    first = (decorators[0] if decorators else statement).lineno
    last = statement.end_lineno or first
    lines[first - 1 : last] = [line, *[""] * (last - first)]
