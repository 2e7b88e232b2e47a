"""Check the requests of one connection against its rights, as they are in the applied state.

This node's state may lag, and may change before a write is applied. So a write carries evidence of
its check in its *meta*, which apply verifies: a *fingerprint* (a hash of the caller's rights), and
*preconditions* on any other state that the check has read. The logged meta is `[correlation_id,
causation_id, hops, traceparent, fingerprint, preconditions?]`, or only the fingerprint. The first
four items are the request's *trace*.

For a read, `redacted` removes from the result what the caller may not see.
"""

from collections.abc import Iterable
from typing import Any, Final

from cluster.core.access.event_permissions import needs_for_event
from cluster.core.access.redaction import redact, restricted
from cluster.core.access.rules import is_limited_to_own
from cluster.core.access.targets import targeted, targets_of
from cluster.core.machine.access import preconditions
from cluster.core.machine.access.grants import ADMIN, Need, concealed, first_missing
from cluster.core.machine.nesting import contents
from cluster.core.machine.operations import with_own_leases_only
from cluster.core.server.admission import Admission, Credentials, Rights
from cluster.core.server.arguments import is_linearizable
from cluster.core.server.faults import ContainFault
from cluster.core.server.node import ServedNode
from tremula.errors import Forbidden, Stopping, TremulaError
from tremula.events.event import Event
from tremula.protocol import EncodedList
from tremula.requests import CHECKED_ON_CURRENT_STATE, REQUESTS, Kind, Request
from tremula.values import read_sets
from tremula.values.rejection import Rejection

LoggedMeta = list[Any] | int | None
"""The meta of an operation: its trace, and what apply verifies about its permission check."""
_NO_TRACE: Final = (None,) * 4


class Authorizer:
    """Authorizes the requests of one client.

    `admitted` are the rights from the handshake. If they change, the connection is closed, and
    requests that are still pending are checked against the new rights.
    """

    def __init__(
        self,
        node: ServedNode,
        admission: Admission,
        contain: ContainFault,
        credentials: Credentials,
        admitted: Rights,
    ) -> None:
        self.credentials = credentials
        self.admitted = admitted
        self.restricted_grants = restricted(admitted.grants)  # None: it may read all data
        self._node = node
        self._admission = admission
        self._contain_fault = contain
        self._rights: Rights | None = admitted
        self._fingerprint = node.machine.fingerprints[admitted.principal]
        self._own_only = is_limited_to_own(admitted.grants)

    def current_rights(self) -> Rights | None:
        """Return `admitted` itself if nothing has changed, and None if access was revoked."""
        fingerprint = self._node.machine.fingerprints[self.admitted.principal]
        if fingerprint != self._fingerprint:
            rights = self._admission.rights(self.credentials)
            self._fingerprint = fingerprint
            self._rights = self.admitted if rights == self.admitted else rights
            self._own_only = rights is None or is_limited_to_own(rights.grants)
        return self._rights

    def check(self, name: str, args: list[Any]) -> Rights:
        """Return the current rights if they allow a request; raises Unauthorized or Forbidden."""
        admission, rights = self._admission, self.current_rights()
        if rights is None:
            raise admission.refusal(self.credentials)
        admission.check(rights, name, args)
        return rights

    def for_ticket(self, ticket: str) -> Authorizer:
        """Return the authorizer of a ticket that this client presents, or raise Unauthorized."""
        credentials = self.credentials._replace(token=ticket, jwt=None, shares_tickets=False)
        rights = self._admission.rights(credentials)
        if rights is None or rights.ticket is None:
            raise self._admission.refusal(credentials)
        return Authorizer(self._node, self._admission, self._contain_fault, credentials, rights)

    def refusal(self, name: str, args: list[Any]) -> TremulaError | None:
        """Return the error that `check` would raise, or None if the request is allowed."""
        try:
            self.check(name, args)
        except Exception as error:
            return self._contain_fault(name, error)
        return None

    def refusal_of_events(self, events: Iterable[Event]) -> TremulaError | None:
        """Return Forbidden unless the caller may read all of these events."""
        if (grants := self.restricted_grants) is None:
            return None
        need = first_missing(
            grants, concealed(need for event in events for need in needs_for_event(event))
        )
        if need is None:
            return None
        self._node.report_refusal(self.admitted.principal, str(need))
        return Forbidden(self.admitted.principal, str(need))

    def redacted(self, row: Request, args: list[Any], result: object) -> object:
        """Return a result without the data that the caller may not read.

        If the caller's rights have changed and the result already depends on the old ones, return
        `Stopping`, which makes the client repeat the request.
        """
        has_changed = self.current_rights() is not self.admitted
        if has_changed and row.kind is Kind.SEARCH and row.gets_caller:
            return Stopping()  # it searched with the old grants, so the client has to try again
        if type(result) is EncodedList:  # it was redacted already, so the client has to try again
            return Stopping() if has_changed and row.redact else result
        if has_changed:
            grants = () if self._rights is None else restricted(self._rights.grants)
        else:
            grants = self.restricted_grants
        if grants is None or not row.redact or isinstance(result, Rejection | TremulaError):
            return result
        try:
            return redact(row, args, result, grants, self._node.machine.connection)
        except Exception as error:
            return self._contain_fault(row.name, error)

    def may_start(self, name: str, args: list[Any]) -> bool:
        """Check a request that has just arrived.

        Return False if the node must catch up to decide, since it may have missed a new grant or a
        change to the request's target. Hot path.
        """
        if self._admission.allows(self.admitted, name, args):
            return name not in CHECKED_ON_CURRENT_STATE
        if _is_local(name, args):
            self.check(name, args)
        return False

    def meta_of(self, trace: list[Any] | None) -> LoggedMeta:
        """Add the fingerprint by which apply verifies that the rights are still the same."""
        machine = self._node.machine
        if trace is not None and len(trace) > len(_NO_TRACE):
            correlation_id, causation_id, hops, traceparent, source = trace
            trace = [correlation_id, causation_id, [hops, source], traceparent]
        fingerprint = machine.fingerprints[self.admitted.principal]
        if self._own_only:
            fingerprint = with_own_leases_only(fingerprint)
        return fingerprint if trace is None else [*trace, fingerprint]

    def with_preconditions(self, meta: LoggedMeta, name: str, args: list[Any]) -> LoggedMeta:
        """Add the state on which a request's check has depended. Call it in the same turn of the
        event loop as the check."""
        grants = self.admitted.grants
        if grants is None or name not in targeted() or first_missing(grants, [Need(ADMIN)]) is None:
            return meta
        return self.with_targets(meta, targets_of(name, args, grants))

    def limit_reservations(self, name: str, args: list[Any]) -> None:
        """List in each `kv.check` the reads whose keys the caller may not write.

        A transaction that keeps conflicting can reserve the keys that it read, which delays their
        writers. The listed keys are never reserved, so that a mere reader cannot do that.
        """
        grants, row = self.admitted.grants, REQUESTS[name]
        if grants is None or not row.nests:
            return
        for inner, arguments in contents(row, args):
            if inner == read_sets.CHECK and len(arguments) > 1:
                needs = (Need("keys.write", *read_sets.bounds(read)) for read in arguments[0])
                read_only = [at for at, need in enumerate(needs) if first_missing(grants, [need])]
                if read_only:
                    arguments[2:] = [read_only]
            elif row.nests == "request":
                self.limit_reservations(inner, arguments)

    def with_targets(self, meta: LoggedMeta, targets: Iterable[preconditions.Target]) -> LoggedMeta:
        """Add the preconditions that these targets are still as they are now."""
        observed = preconditions.observe(self._node.machine.connection, targets)
        if not observed:
            return meta
        return [*meta, observed] if isinstance(meta, list) else [*_NO_TRACE, meta, observed]

    def check_step(self, name: str, args: list[Any]) -> LoggedMeta:
        """Check a running request again, and return the meta of the operation that it submits next.

        The meta has no fingerprint. If an operation changes the caller's own token, its retry must
        still get the stored result.
        """
        self.check(name, args)
        return self.with_preconditions(None, name, args)


def _is_local(name: str, args: list[Any]) -> bool:
    """Check whether a request is served from this node's state alone, even without a leader."""
    row = REQUESTS[name]
    if row.kind in (Kind.READ, Kind.PAGE, Kind.SEARCH):
        return not is_linearizable(args, row.level_position)
    return row.is_local or row.kind is Kind.NODE_INFO
