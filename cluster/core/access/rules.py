"""The access rules that features add. The columns of the request table refer to them by name.

A *grant* is a permission that a caller has, and a *need* is one that a request requires. The core
cannot import features, so each feature's plugin supplies an `AccessRules`, with functions that
compute the needs of its requests and redact their results. `feature_rules` merges them.
"""

from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple

import apsw

from cluster.core.access.arguments import Args
from cluster.core.machine.access import state as access_state
from cluster.core.machine.access.grants import Grant, Need, first_missing
from cluster.core.machine.access.preconditions import Target
from tremula.events.event import Event
from tremula.requests import Request
from tremula.requests.features import load_plugins

Grants = Iterable[Grant]
Needs = Iterable[Need]
NeedsFunction = Callable[[Args, apsw.Connection], Needs]
TargetRule = Callable[[Args, Grants], list[Target]]
OwnerRule = Callable[[Request, Args, Grants, apsw.Connection], list[Need] | None]
Resolver = Callable[[list[Need], str, Grants, apsw.Connection, bool], Needs]


class Redacting(NamedTuple):
    """A request whose result is being redacted."""

    args: Args
    grants: Grants
    connection: apsw.Connection

    def allows(self, needs: Needs) -> bool:
        """Return whether the caller's grants cover all of these needs."""
        return first_missing(self.grants, needs) is None


class Quote(NamedTuple):
    """The protected data that system events of one type contain, such as a key or an error.

    A reader whose grants do not cover `rule` gets the event with the `hidden` fields blanked.
    """

    layout: str  # the names of the first items of the event's data, separated by spaces
    hidden: str  # those of them that are redacted
    rule: Callable[[Mapping[str, Any]], Needs]  # gets them by name, and the event's `event_key`

    def needs(self, event: Event) -> Needs:
        fields = dict(zip(self.layout.split(), event.data, strict=False))
        return self.rule({**fields, "event_key": event.key})

    def hidden_positions(self) -> list[int]:
        return [self.layout.split().index(name) for name in self.hidden.split()]


class AccessRules(NamedTuple):
    """The access rules of one feature. A *column* is a field of a row of the request table."""

    # Compute the needs of a request. By the name in the column `permission` or `also`.
    needs: Mapping[str, NeedsFunction] = {}
    # By the same names: which state those functions read, so that apply can verify it (targets.py).
    targets: Mapping[str, TargetRule] = {}
    redactions: Mapping[str, Callable[[Any, Redacting], Any]] = {}  # by the column `redact`
    quotes: Mapping[str, Quote] = {}  # by the topic of a system event
    compares: Mapping[str, Callable[[str], Need]] = {}  # by the field that a transaction compares
    # Compute alternative needs for a request about the caller's own webhook or handler. By the name
    # in the column `for_owner` or `for_deployer`.
    owner_rules: Mapping[str, OwnerRule] = {}
    # Replace a need that names an object by its id, such as a lease, with ordinary needs. By
    # action.
    resolvers: Mapping[str, Resolver] = {}
    # Actions that cover only the caller's own resources, each with the one that covers all.
    own_only: Mapping[str, str] = {}
    # `(connection, job id, whether the caller may work on its queue)`: the needs for reading the
    # data from which the feature has made this job.
    job_origins: Mapping[str, Callable[[apsw.Connection, int, bool], Needs]] = {}


@cache
def feature_rules() -> AccessRules:
    """Return the rules of all features. Not for use at import time: they import this package."""
    rules: list[AccessRules] = [plugin.access for plugin in load_plugins("node_plugin")]
    # Merge field by field: all `needs` into one dictionary, all `targets` into another, and so on.
    columns: Iterable[Any] = zip(AccessRules(), *rules, strict=True)
    return AccessRules._make(dict(ChainMap(*column)) for column in columns)


def needs_for_origin(connection: apsw.Connection, job_id: int, *, is_worker: bool) -> Needs:
    """Yield the needs for reading the data from which a feature has made a job."""
    for rule in feature_rules().job_origins.values():
        yield from rule(connection, job_id, is_worker)


def may_read_origin(connection: apsw.Connection, grants: Grants, queue: str, job_id: int) -> bool:
    """Check whether these grants cover the origin of a job of this queue."""
    is_worker = first_missing(grants, [Need("jobs.work", queue)]) is None
    return first_missing(grants, needs_for_origin(connection, job_id, is_worker=is_worker)) is None


def stored_grants(connection: apsw.Connection, principal: str) -> Grants | None:
    """Return a principal's grants, or None for a JWT: only its connections know its roles."""
    if principal.startswith("jwt:"):
        return None
    snapshot = access_state.load_snapshot(connection)
    if principal.startswith("token:"):
        row = access_state.find(connection, principal.removeprefix("token:"))
        return () if row is None else access_state.TokenView(row, snapshot.roles).grants
    holder = snapshot.certificates.get(principal.removeprefix("certificate:"))
    if holder is not None:
        return holder.grants
    return snapshot.roles.get(snapshot.certificate_role, ())


def is_limited_to_own(grants: Grants | None) -> bool:
    """Check whether these grants allow using a kind of resource, but not those of other owners."""
    return grants is not None and any(
        first_missing(grants, [Need(own), Need(every)]) == Need(every)
        for own, every in feature_rules().own_only.items()
    )
