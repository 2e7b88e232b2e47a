"""Render the fixed limits from their constants and comments.

A group of constants starts with a comment, whose first sentence is the heading. Each constant is
described by the comment beside it or directly above it.
"""

import inspect
import re
from collections import defaultdict
from importlib import import_module

from docs.tools.tables import escape, table

MODULES = (
    "tremula.limits.keys",
    "tremula.limits.events",
    "tremula.limits.workflows",
    "hooks.limits",
)
_GROUP = re.compile(r"\n\n((?:# .*\n)+)(.+(?:\n.+)*)")
_CONSTANT = re.compile(r"^((?:# .*\n)*)([A-Z_]+): Final = [^#\n]*(# .*)?", re.MULTILINE)
_UNITS = {
    "BYTES": {"MiB": 1 << 20, "KiB": 1 << 10, "bytes": 1},
    "MS": {"d": 86_400_000, "h": 3_600_000, "min": 60_000, "s": 1000, "ms": 1},
}


def render_limits() -> str:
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
    blocks = []
    for heading, limits in sorted(rows.items(), key=lambda section: section[0].lower()):
        blocks += [f"## {heading}", escape(introductions[heading])]
        blocks.append(table(("Limit", "Value", "Note"), limits.values()))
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
