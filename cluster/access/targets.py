"""The state on which the permission check of a request depends, and that apply must verify.

Each rule of permissions.py or owner_permissions.py that reads changeable state has a row here. The
rules without one are listed, with the reason, in tests/cluster/access/test_preconditions.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from cluster.access.grants import Grant
from cluster.access.lease_permissions import writable_prefixes
from cluster.access.preconditions import Target
from cluster.nesting import contents
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import READ_ROWS_MAX
from tremula.requests import REQUESTS
from tremula.values.arguments import is_count

Args = list[Any]
_Rule = Callable[[Args, Iterable[Grant]], list[Target]]


def targets_of(name: str, args: Args, grants: Iterable[Grant]) -> Iterator[Target]:
    """Yield the targets of a request that has passed its permission check, and of its effects."""
    row = REQUESTS[name]
    for rule in TARGETED.get(name, ()):
        yield from rule(args, grants)
    if row.nests in _NESTS_TARGETS:
        for inner, arguments in contents(row, args):
            if inner in TARGETED:
                yield from targets_of(inner, arguments, grants)


def _named(view: str) -> _Rule:
    """Return the rule for a view of the name in the first argument."""
    return lambda args, grants: [(view, args[:1])]


def _lease(args: Args, grants: Iterable[Grant]) -> list[Target]:
    prefixes = writable_prefixes(grants)
    return [] if "" in prefixes else [("lease", [args[0], prefixes])]


def _working(args: Args, grants: Iterable[Grant]) -> list[Target]:
    return [] if args[0].startswith(QUEUE_PREFIX) else [("group", args[:1])]


def _member(args: Args, grants: Iterable[Grant]) -> list[Target]:
    is_of_one_group = len(args) > 1 and args[1] is not None
    return _working(args[1:], grants) if is_of_one_group else [("member", args[:1])]


def _letters(group: str, revisions: Args) -> list[Target]:
    return [("letters", [group, [*filter(is_count, revisions[:READ_ROWS_MAX])]])]


_RULES: Final[dict[str, _Rule]] = {
    # By the column `permission`:
    "lease()": _lease,
    "group.work()": _working,
    "complete()": _working,
    "member()": _member,
    "members()": lambda args, grants: [("member", [member]) for member in args[0]],
    "letter.edit()": lambda args, grants: _letters(args[0], args[1:2]),
    "groups()": lambda args, grants: [("replay", [int(args[0])])],
    "webhook()": _named("webhook"),
    # By the column `also`:
    "pattern": _named("group"),
    "contents": lambda args, grants: [("letters", [args[0], None])],
    "letters": lambda args, grants: _letters(args[0], args[1]),
    "session": lambda args, grants: [("group", args[:1]), ("member", args[1:2])],
    "moved jobs": lambda args, grants: [("moved jobs", [args[0], [*filter(is_count, args[1])]])],
    "effects": _named("schedule"),
    "start": _named("handler"),
    "handler contents": _named("handler"),
    "stored rule": _named("rule"),
    # By the column `for_owner`:
    "own": _named("webhook"),
    "send": _named("webhook"),
}
_NESTS_TARGETS: Final = ("effects", "request")  # a batch holds only puts, deletes, events and jobs

TARGETED: Final = {
    row.name: rules
    for row in REQUESTS.values()
    if row.changes_state
    for rules in [
        [_RULES[key] for key in (row.permission, row.also, row.for_owner) if key in _RULES]
    ]
    if rules or row.nests in _NESTS_TARGETS
}
"""The rules of each request that may have targets."""
