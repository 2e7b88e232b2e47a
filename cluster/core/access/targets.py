"""The state on which the permission check of a request depends, and that apply must verify.

For example, the grants for consuming from a group depend on the group's pattern, which may change
before the request is applied. A *target* is `(view, arguments)`, where the view names a query of
such state, as in `("group", ["mail"])`. The node logs the query's result with the request, and
apply refuses the request if the result has changed (cluster/core/machine/access/preconditions.py).

Each permission rule (permissions.py) that reads changeable state has a row here, or in the
`targets` of its feature. The rules without one are listed, with the reason, in
tests/cluster/core/machine/access/test_preconditions.py.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final

from cluster.core.access.arguments import Args, named
from cluster.core.access.rules import TargetRule, feature_rules
from cluster.core.machine.access.grants import Grant
from cluster.core.machine.access.preconditions import Target
from cluster.core.machine.nesting import contents
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.events import READ_ROWS_MAX
from tremula.requests import REQUESTS
from tremula.values.arguments import is_count


def targets_of(name: str, args: list[Any], grants: Iterable[Grant]) -> Iterator[Target]:
    """Yield the targets of a request that has passed its permission check, and of its effects."""
    row = REQUESTS[name]
    for rule in targeted().get(name, ()):
        yield from rule(named(name, args), grants)
    if row.nests in _NESTS_TARGETS:
        for inner, arguments in contents(row, args):
            if inner in targeted():
                yield from targets_of(inner, arguments, grants)


def named_target(view: str) -> TargetRule:
    """Return the rule for a view of the name in the first argument."""
    return lambda args, grants: [(view, [args.subject])]


def _working(args: Args, grants: Iterable[Grant]) -> list[Target]:
    """Return the target of a member's request. A queue has no pattern that could change."""
    return [] if args.group.startswith(QUEUE_PREFIX) else [("group", [args.group])]


def _member(args: Args, grants: Iterable[Grant]) -> list[Target]:
    is_of_one_group = args.get("group") is not None
    return _working(args, grants) if is_of_one_group else [("member", [args.member])]


def _letters(group: str, revisions: list[Any]) -> list[Target]:
    """Return the target of a request about some of a group's dead letters."""
    return [("letters", [group, [*filter(is_count, revisions[:READ_ROWS_MAX])]])]


_RULES: Final[dict[str, TargetRule]] = {
    # By the column `permission`:
    "group.work()": _working,
    "complete()": _working,
    "run.call()": _working,
    "member()": _member,
    "members()": lambda args, grants: [("member", [member]) for member in args.members],
    "letter.edit()": lambda args, grants: _letters(args.group, [args.revision]),
    "groups()": lambda args, grants: [("replay", [int(args.id)])],
    # By the column `also`:
    "pattern": named_target("group"),
    "contents": lambda args, grants: [("letters", [args.group, None])],
    "letters": lambda args, grants: _letters(args.group, args.revisions),
    "session": lambda args, grants: [("group", [args.group]), ("member", [args.member])],
    "start": named_target("handler"),
    "handler contents": named_target("handler"),
}
_NESTS_TARGETS: Final = ("effects", "request")  # a batch holds only puts, deletes, events and jobs


@cache
def targeted() -> dict[str, list[TargetRule]]:
    """Return the rules of each request that may have targets."""
    known, found = {**_RULES, **feature_rules().targets}, {}
    for row in REQUESTS.values():
        columns = row.permission, row.also, row.for_owner, row.for_deployer
        rules = [known[key] for key in columns if key in known]
        if row.changes_state and (rules or row.nests in _NESTS_TARGETS):
            found[row.name] = rules
    return found
