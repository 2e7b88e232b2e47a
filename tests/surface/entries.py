"""The snapshot format, and the rules that decide whether a change is compatible.

Each line is `subject => ordered items | unordered items`. An item is a name with an optional
suffix: `!` if the caller must supply it, `=default`, or `:type`.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field


@dataclass
class Entry:
    ordered: list[str] = field(default_factory=list)
    unordered: set[str] = field(default_factory=set)


class Surface:
    """Entries by subject."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = defaultdict(Entry)

    def add(self, subject: str, items: Iterable[str] = (), ordered: Iterable[str] = ()) -> None:
        """Add items to a subject. Of several ordered lists, the longest is kept."""
        entry = self.entries[subject]
        entry.unordered.update(map(_escape, items))
        entry.ordered = max(entry.ordered, [*map(_escape, ordered)], key=len)

    def dump(self) -> str:
        lines = []
        for subject, entry in sorted(self.entries.items()):
            typed = {_split(item)[0] for item in entry.unordered if not item.endswith(":null")}
            items = sorted(entry.unordered - {f"{name}:null" for name in typed})
            ordered = [*entry.ordered, "|"] if entry.ordered else []
            lines.append(" ".join([subject, "=>", *ordered, *items]) + "\n")
        return "".join(lines)

    @classmethod
    def parse(cls, text: str) -> Surface:
        surface = cls()
        for line in text.splitlines():
            subject, _, items = line.rpartition(" =>")
            ordered, _, unordered = items.rpartition("|")
            surface.add(subject, unordered.split(), ordered.split())
        return surface


def find_breaks(released: Surface, current: Surface) -> Iterator[str]:
    """Describe each difference that is not a compatible addition."""
    for subject, old in released.entries.items():
        new = current.entries.get(subject)
        if new is None:
            yield f"{subject}: removed"
            continue
        kept = len(new.ordered) >= len(old.ordered)
        if not (kept and all(map(_is_compatible, old.ordered, new.ordered, strict=False))):
            yield f"{subject}: was {' '.join(old.ordered)}, is {' '.join(new.ordered)}"
        new_items = [*new.ordered, *new.unordered]
        for item in sorted(old.unordered):
            if not any(_is_compatible(item, candidate) for candidate in new_items):
                same = [each for each in new_items if _split(each)[0] == _split(item)[0]]
                yield f"{subject}: {item} " + (f"became {same[0]}" if same else "was removed")
        old_names = {_split(item)[0] for item in (*old.ordered, *old.unordered)}
        for name, suffix in sorted(map(_split, new_items)):
            if suffix == "!" and name not in old_names:
                yield f"{subject}: {name} is new and required"


def _is_compatible(old: str, new: str) -> bool:
    """A required item may become optional, and a null says nothing about the type."""
    (old_name, old_suffix), (new_name, new_suffix) = _split(old), _split(new)
    is_open = old_suffix == "!" or ":null" in (old_suffix, new_suffix)
    return old_name == new_name and (old_suffix == new_suffix or is_open)


def _split(item: str) -> tuple[str, str]:
    name = re.split("[!=:]", item, maxsplit=1)[0]
    return name, item[len(name) :]


def _escape(item: str) -> str:
    return item.replace(" ", "~").replace("|", "/")
