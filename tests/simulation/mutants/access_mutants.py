"""Bugs planted into access control. Each allows a request that must be refused."""

import pytest

import cluster.core.server.admission
from cluster.core.access import targets
from cluster.core.machine.access import fingerprints, preconditions, tickets
from cluster.core.machine.access import state as access_state
from cluster.core.server.admission import Admission
from cluster.core.server.authorizer import Authorizer
from cluster.core.server.ticket_streams import TicketAccess
from cluster.features.vetoes import operations as veto_operations
from pubsub.subscription import Subscription
from tests.simulation.mutants.mutant import Mutant, edit

TOKENS = {"workloads": ("tokens",)}
VIEWERS = {"workloads": ("viewers",)}
LAGGING = {"faults": {"slow_link": 1.0}, "fault_rate": 1.0}
RACES = {"workloads": ("races",), "faults": {}, "membership_rate": 0.0, "clients": 1}
REVOCATIONS = {"workloads": ("revocations",)}


def a_new_secret_revives_a_token(patch: pytest.MonkeyPatch) -> None:
    """Rotating a revoked token makes it valid again."""
    patch.setattr(access_state, "_revoked_rejection", lambda row: None)


def connections_outlive_their_tokens(patch: pytest.MonkeyPatch) -> None:
    """Rights are checked only when a client connects."""
    patch.setattr(Admission, "clients_with_changed_rights", lambda self, connections: [])


def nodes_do_not_hear_of_changes(patch: pytest.MonkeyPatch) -> None:
    """A node never refreshes the tokens that it has cached."""

    class Deaf:
        """Stands in for the module, with a change counter that never increases."""

        NO_ROLE = access_state.NO_ROLE
        load_snapshot = staticmethod(
            lambda connection: access_state.load_snapshot(connection)._replace(changes=0)
        )
        changes = staticmethod(lambda connection: 0)

    patch.setattr(cluster.core.server.admission, "access_state", Deaf)


def a_role_or_grant_is_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    """Every authenticated caller may do everything."""
    patch.setattr(Admission, "check", lambda self, rights, name, args: None)


def reads_keep_the_rights_that_they_arrived_with(patch: pytest.MonkeyPatch) -> None:
    """A lagging node serves a read from newer state than it used to authorize the read."""
    patch.setattr(Authorizer, "current_rights", lambda self: self.admitted)


def writes_carry_no_fingerprint(patch: pytest.MonkeyPatch) -> None:
    """The state machine trusts a lagging node's decision that the caller may write."""
    patch.setattr(Authorizer, "meta_of", lambda self, trace: trace)


def certificates_are_never_revoked(patch: pytest.MonkeyPatch) -> None:
    """The client port ignores the list of revocations."""
    patch.setattr(Admission, "is_revoked", lambda self, credentials: False)


def revocations_keep_the_fingerprints(patch: pytest.MonkeyPatch) -> None:
    """A request that a lagging node admitted is served although its certificate is now revoked."""
    queries = [each for each in fingerprints._SHARED_QUERIES if "revocations" not in each]
    patch.setattr(fingerprints, "_SHARED_QUERIES", queries)


def a_ticket_never_expires(patch: pytest.MonkeyPatch) -> None:
    """A ticket is valid for as long as its token."""
    find = tickets.find
    patch.setattr(
        tickets, "find", lambda *args: (found := find(*args)) and found._replace(expires_ms=2**62)
    )


def a_verdict_ignores_the_keys_of_a_lease(patch: pytest.MonkeyPatch) -> None:
    """A key that joins a lease after the rules were evaluated is deleted with it."""
    patch.setattr(veto_operations, "_has_lease_changed", lambda *_: False)


def a_revocation_has_no_precondition(patch: pytest.MonkeyPatch) -> None:
    """The grants for a lease's keys are checked only on arrival."""
    patch.delitem(targets.targeted(), "lease.revoke")


def apply_does_not_see_that_a_job_moved(patch: pytest.MonkeyPatch) -> None:
    """The precondition of a cancellation always holds."""
    patch.setitem(preconditions._views(), "moved jobs", lambda *_: ())


ACCESS_MUTANTS = [
    Mutant(a_verdict_ignores_the_keys_of_a_lease, "a veto rule keeps", pinned=RACES),
    Mutant(a_revocation_has_no_precondition, "outside the grants", pinned=RACES),
    Mutant(apply_does_not_see_that_a_job_moved, "of another queue", pinned=RACES),
    Mutant(certificates_are_never_revoked, "revoked certificate", pinned=REVOCATIONS),
    Mutant(revocations_keep_the_fingerprints, "revoked certificate", pinned=LAGGING | REVOCATIONS),
    Mutant(a_new_secret_revives_a_token, "revoked token of .* is valid", pinned=TOKENS),
    Mutant(connections_outlive_their_tokens, "outlives its token", pinned=TOKENS),
    Mutant(nodes_do_not_hear_of_changes, "outlives its token", pinned=TOKENS),
    Mutant(a_role_or_grant_is_not_looked_at, "token:.* wrote", pinned=TOKENS),
    Mutant(
        reads_keep_the_rights_that_they_arrived_with,
        "revoked token read",
        pinned={**TOKENS, **LAGGING},
    ),
    Mutant(writes_carry_no_fingerprint, "revoked token wrote", pinned=TOKENS),
    Mutant(a_ticket_never_expires, "ticket outlives its lifetime", pinned=TOKENS),
    Mutant(
        edit(
            "a_ticket_ignores_its_token",
            Admission._rights_of_ticket,
            "self.rights(Credentials.unpack(ticket.requester))",
            "Rights('ticket', None)",
        ),
        "ticket outlives its token",
        pinned=TOKENS,
    ),
    Mutant(
        edit(
            "a_ticket_allows_any_pattern",
            tickets.missing,
            "pattern_covers(scope.pattern, wanted)",
            "1",
        ),
        "ticket allows another pattern",
        pinned=TOKENS,
    ),
    Mutant(
        edit(
            "a_shared_stream_is_checked_once", TicketAccess.check, "if has_expired or", "if 0 and"
        ),
        "viewer outlives its token",
        pinned=VIEWERS,
    ),
    Mutant(
        edit("a_key_search_skips_an_event", Subscription._read, "end - 1", "end"),
        "viewer of a key got other events",
        pinned=VIEWERS,
    ),
    Mutant(
        edit(
            "only_the_last_match_is_noted",
            Subscription.note_match,
            "self._matches.append(revision)",
            "self._matches = [revision]",
        ),
        "viewer of a key got other events",
        pinned=VIEWERS,
    ),
]
