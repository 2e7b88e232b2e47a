"""Render the fixed limits from their constants and comments.

A group of constants starts with a comment, whose first sentence is the heading. Each constant is
described by the comment beside it or directly above it. internal.toml lists those that go on the
page for contributors.
"""

import inspect
import re
import tomllib
from collections import defaultdict
from importlib import import_module
from pathlib import Path

from docs.tools.tables import escape, table

MODULES = (
    "tremula.limits.keys",
    "tremula.limits.events",
    "tremula.limits.workflows",
    "tremula.limits.output",
    "hooks.limits",
)
_INTERNAL = tomllib.loads(Path(__file__).with_name("internal.toml").read_text())["constants"]
_GROUP = re.compile(r"\n\n((?:# .*\n)+)(.+(?:\n.+)*)")
_CONSTANT = re.compile(r"^((?:# .*\n)*)([A-Z_]+): Final = [^#\n]*(# .*)?", re.MULTILINE)
_UNITS = {
    "BYTES": {"MiB": 1 << 20, "KiB": 1 << 10, "bytes": 1},
    "MS": {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1},
}


def render_limits(*, internal: bool) -> str:
    """Return a section for each heading. Groups with the same heading share one."""
    introductions: dict[str, str] = defaultdict(str)
    rows: dict[str, dict[str, tuple[str, str, str]]] = defaultdict(dict)
    for module in map(import_module, MODULES):
        for comment, constants in _GROUP.findall(inspect.getsource(module)):
            heading, _, introduction = _text(comment).partition(".")
            introductions[heading] += introduction
            for above, name, beside in _CONSTANT.findall(constants):
                if not (note := _text(above + beside)):
                    raise ValueError(f"{module.__name__}.{name} needs a comment")
                rows[heading][name] = (f"`{name}`", _value(name, getattr(module, name)), note)
    known = set(rows).union(*rows.values())
    if unknown := {*_INTERNAL["names"], *_INTERNAL["introductions"]} - known:
        raise ValueError(f"internal.toml lists {sorted(unknown)}, which do not exist")
    blocks = []
    for heading, limits in sorted(rows.items(), key=lambda section: section[0].lower()):
        shown = [row for name, row in limits.items() if (name in _INTERNAL["names"]) == internal]
        if not shown:
            continue
        blocks.append(f"## {heading}")
        if (heading in _INTERNAL["introductions"]) == internal:
            blocks.append(escape(introductions[heading]))
        blocks.append(table(("Limit", "Value", "Note"), shown))
    return "\n\n".join(filter(None, blocks))


def _text(comment: str) -> str:
    return " ".join(line.removeprefix("# ") for line in comment.splitlines())


def _value(name: str, value: int) -> str:
    """Format a value in the largest unit that divides it."""
    for word in name.split("_"):
        for unit, size in _UNITS.get(word, {}).items():
            if value % size == 0:
                return f"{value // size:,} {unit}"
    return f"{value:,}"
