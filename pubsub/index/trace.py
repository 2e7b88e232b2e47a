"""Arrange the events of one correlation as a tree, by their causation ids.

A cause precedes its effects in the log, so there are no cycles. An event is a root if its cause is
not among the events: it is from another cluster, was removed, or has an unrecognized id.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tremula.events.event import Event


class Branch(NamedTuple):
    """An event and the events that it caused, in log order."""

    event: Event
    children: list[Branch]


class Line(NamedTuple):
    """One line of a rendered tree."""

    prefix: str
    depth: int
    event: Event


def tree(events: Iterable[Event]) -> list[Branch]:
    """Build the tree and return its roots, in log order."""
    branches: dict[int, Branch] = {}
    roots: list[Branch] = []
    for event in sorted(events, key=lambda event: event.revision):
        if event.revision in branches:
            continue
        branch = Branch(event, [])
        cause = event.causation_id
        parent = branches.get(cause) if isinstance(cause, int) else None
        (roots if parent is None else parent.children).append(branch)
        branches[event.revision] = branch
    return roots


def lines(roots: list[Branch]) -> Iterator[Line]:
    """Yield one line per event, each below its cause. The tree may have any depth."""
    waiting = [(branch, 0, "", "") for branch in reversed(roots)]
    while waiting:
        branch, depth, prefix, below = waiting.pop()
        yield Line(prefix, depth, branch.event)
        for number, child in enumerate(reversed(branch.children)):
            is_last = number == 0
            mark, rest = ("└─ ", "   ") if is_last else ("├─ ", "│  ")
            waiting.append((child, depth + 1, below + mark, below + rest))
