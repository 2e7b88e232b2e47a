"""Find the functions in which an error of a later request could hide an earlier write."""

import ast
from collections.abc import Iterator
from pathlib import Path

from tremula.requests import READS, REQUESTS

WRITES = REQUESTS.keys() - READS
GUARDS = ("partly_applied_if", "suppress(TremulaError)")
LOOPS = (ast.For, ast.AsyncFor, ast.While, ast.ListComp)
WRITING_HELPERS = {"acquire", "start_workflow", "submit", "submit_many", "transact"}


def unguarded(path: Path) -> set[str]:
    """Return the public functions that await something after a write, outside of a guard."""
    nodes = ast.walk(ast.parse(path.read_text()))
    functions = [node for node in nodes if isinstance(node, ast.AsyncFunctionDef)]
    writers = WRITING_HELPERS | WRITES
    while more := {each.name for each in functions if _writes(each, writers)} - writers:
        writers |= more
    public = [each for each in functions if each.name[0] != "_" or each.name.endswith("__")]
    return {each.name for each in public if _continues_after_write(each, writers)}


def _writes(tree: ast.AST, writers: set[str]) -> bool:
    awaits = (node for node in ast.walk(tree) if isinstance(node, ast.Await))
    calls = (node for each in awaits for node in ast.walk(each) if isinstance(node, ast.Call))
    for call in calls:
        name = getattr(call.func, "attr", None) or getattr(call.func, "id", "")
        first = call.args[0] if call.args else None
        is_effect = name == "request" and isinstance(first, ast.Starred)
        if (
            name in writers
            or is_effect
            or (isinstance(first, ast.Constant) and first.value in WRITES)
        ):
            return True
    return False


def _continues_after_write(function: ast.AST, writers: set[str]) -> bool:
    nodes = list(ast.walk(function))
    last = {each for node in nodes if isinstance(node, ast.Return) for each in ast.walk(node)}
    repeated = {each for node in nodes if isinstance(node, LOOPS) for each in ast.walk(node)}
    writes = [
        node
        for node in nodes
        if isinstance(node, ast.Await) and node not in last and _writes(node, writers)
    ]
    return any(
        later.lineno > write.lineno or {write, later} <= repeated
        for write in writes
        for later in _unguarded_awaits(function)
    )


def _unguarded_awaits(node: ast.AST) -> Iterator[ast.Await]:
    if isinstance(node, ast.With) and ast.unparse(node.items[0]).startswith(GUARDS):
        return
    if isinstance(node, ast.Await):
        yield node
    for child in ast.iter_child_nodes(node):
        yield from _unguarded_awaits(child)
