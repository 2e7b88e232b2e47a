"""Grants: what a caller may do, and in which scope. Grants only allow and never deny.

    keys.read:app/          all keys that begin with "app/"
    topics.publish:orders.> every topic below "orders"
    groups.use:mail*        every consumer group whose name begins with "mail"
    webhooks.manage:acme    the webhooks whose owner is "acme"
    observe                 the cluster's status

A `Need` is a permission that a request requires. A single grant must cover all of it, so a range
that starts inside a prefix but extends beyond it is denied. The functions are pure, so that they
can be checked by brute force.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import chain
from typing import Final, NamedTuple

from tremula.errors import Malformed
from tremula.events.topics import did_you_mean, pattern_covers, validate_owner, validate_pattern
from tremula.protocol import prefix_range
from tremula.requests.grants import IMPLIED, SCOPES, Scope

ADMIN: Final = "admin"
"""The grant that allows everything, including token management."""
ALL_NAMES: Final = "*"
ALL_TOPICS: Final = ">"
INDEXED_MAX: Final = 1_024
"""The number of grant sets whose index is cached."""


class Need(NamedTuple):
    """One permission that a request requires."""

    action: str
    scope: str = ""  # the first key, a topic pattern, or a name
    end: str | None = None  # exclusive end of a key range; "" for unbounded, None for one key
    is_concealed: bool = False  # the scope comes from the state, and the caller must not learn it
    alternative: str = ""  # another action that also satisfies it
    # The id of an object, such as a lease, whose state decides which grants are required. A
    # function in `AccessRules.resolvers` replaces such a need with ordinary ones.
    resource: int = 0

    def __str__(self) -> str:
        """Return the grant that would satisfy this need."""
        if self.is_concealed and (covers := _SCOPES[self.action]) is not None:
            return f"{self.action}:{_WIDEST[covers]}"
        if not self.scope and self.end is None:
            return self.action
        return f"{self.action}:{self.scope}"


class Grant(NamedTuple):
    """An allowed action and its scope."""

    action: str
    scope: str = ""

    def __str__(self) -> str:
        return f"{self.action}:{self.scope}" if _SCOPES[self.action] is not None else self.action

    def covers(self, need: Need) -> bool:
        """Return whether this grant covers all of a need."""
        if self.action == ADMIN:
            return True
        covers = _SCOPES[self.action]
        has_action = need.action in (self.action, IMPLIED.get(self.action))
        return has_action and (covers is None or covers(self.scope, need))

    @property
    def all(self) -> tuple[Grant, ...]:
        """This grant and the one that it implies, if any."""
        implied = IMPLIED.get(self.action)
        return (self,) if implied is None else (self, Grant(implied, self.scope))


def parse(text: object) -> Grant:
    """Parse a grant from its string form. Raises Malformed."""
    if not isinstance(text, str):
        raise Malformed("expected a grant like keys.read:app/")
    action, colon, scope = text.partition(":")
    if action not in _SCOPES:
        hint = did_you_mean(action, _SCOPES) or f"; there are {', '.join(_SCOPES)}"
        raise Malformed(f'there is no grant "{action}"{hint}')
    covers = _SCOPES[action]
    if covers is None and colon:
        raise Malformed(f'the grant "{action}" is for the whole cluster: without "{colon}{scope}"')
    if covers is not None and not colon:
        raise Malformed(f'the grant "{action}" needs to know where: {_EXAMPLES[covers](action)}')
    if covers is _in_pattern and (problem := validate_pattern(scope)):
        raise Malformed(f"{text}: {problem}")
    if covers is _in_names and (not scope or "*" in scope[:-1]):
        raise Malformed(f"{text}: a name, or the beginning of names and a *")
    if covers is _is_owner and (problem := validate_owner(scope)):
        raise Malformed(f"{text}: {problem}")
    return Grant(action, scope)


@dataclass(frozen=True)
class _Union:
    """The grants of several lists, merged on first use.

    After every change of the access state, the node compares each connection's old and new grants.
    Keeping the lists apart makes that one comparison for each list instead of one for each grant.
    """

    lists: tuple[tuple[Grant, ...], ...]

    def __iter__(self) -> Iterator[Grant]:
        return iter(self._merged)

    @cached_property
    def _merged(self) -> tuple[Grant, ...]:
        return tuple(dict.fromkeys(chain(*self.lists)))


def union(lists: Iterable[tuple[Grant, ...] | None]) -> Iterable[Grant]:
    """Combine lists of grants, such as those of a token's roles. None is an unknown role."""
    found = tuple(filter(None, lists))
    return _Union(found) if len(found) > 1 else next(iter(found), ())


def first_missing(grants: Iterable[Grant], needs: Iterable[Need]) -> Need | None:
    """Return the first need that no grant covers, or None. Hot path."""
    index = _build_index(tuple(grants))
    if ADMIN in index:
        return None
    for need in needs:
        if not _is_covered(need, index.get(need.action, {})):
            other = need._replace(action=need.alternative)
            if not _is_covered(other, index.get(other.action, {})):
                return need
    return None


_Stems = dict[int, dict[str, list[Grant]]]
"""Grants indexed by the length and the text of their scope's literal prefix."""


@lru_cache(INDEXED_MAX)
def _build_index(grants: tuple[Grant, ...]) -> dict[str, _Stems]:
    """Index grants by action, so that a request with many needs does not try each of them."""
    index: dict[str, _Stems] = {}
    for grant in grants:
        is_literal = _SCOPES[grant.action] is _in_prefix
        stem = grant.scope if is_literal else grant.scope.partition("*")[0].partition(">")[0]
        for each in grant.all:
            stems = index.setdefault(each.action, {}).setdefault(len(stem), {})
            stems.setdefault(stem, []).append(grant)
    return index


def _is_covered(need: Need, stems: _Stems) -> bool:
    for length, grants in stems.items():
        for grant in grants.get(need.scope[:length], ()):
            if grant.covers(need):
                return True
    return False


def concealed(needs: Iterable[Need]) -> Iterator[Need]:
    """Yield the same needs, marked so that a denial names the widest grant instead of the scope."""
    return (need._replace(is_concealed=True) for need in needs)


def _in_prefix(prefix: str, need: Need) -> bool:
    if not need.scope.startswith(prefix):
        return False
    if need.end is None or not prefix:
        return True
    # Every key before `end` has the prefix if `end` has it, or if `end` is the first key after the
    # prefix's range. An empty `end` is unbounded, and so outside that range.
    return need.end.startswith(prefix) or need.end == prefix_range(prefix)[1]


def _in_pattern(pattern: str, need: Need) -> bool:
    return pattern_covers(pattern, need.scope)


def _in_names(names: str, need: Need) -> bool:
    if names.endswith("*"):
        return need.scope.startswith(names[:-1])
    return need.scope == names


def _is_owner(owner: str, need: Need) -> bool:
    return need.scope == owner


Covers = Callable[[str, Need], bool]

_COVERS: Final[dict[Scope, Covers]] = {
    "prefix": _in_prefix,
    "pattern": _in_pattern,
    "names": _in_names,
    "owner": _is_owner,
}
_SCOPES: Final = {action: scope and _COVERS[scope] for action, scope in SCOPES.items()}
_WIDEST: Final[dict[Covers, str]] = {_in_prefix: "", _in_pattern: ALL_TOPICS, _in_names: ALL_NAMES}
_EXAMPLES: Final[dict[Covers, Callable[[str], str]]] = {
    _in_prefix: lambda action: f'{action}:app/ for keys that begin with "app/", {action}: for all',
    _in_pattern: lambda action: f"{action}:orders.> for topics below orders, {action}:> for all",
    _in_names: lambda action: f"{action}:mail for this one, {action}:* for all",
    _is_owner: lambda action: f"{action}:acme for the webhooks whose owner is acme",
}
