"""The grants that using a lease requires, which depend on its owner and on its keys.

Renewing a lease keeps its keys alive, and revoking it deletes them. So both need `keys.write` for
every attached key, and `leases.manage` unless the caller owns the lease. Attaching a key needs the
same, because it uses up the lease's capacity and changes who may renew it.

A request first yields a placeholder, a `Need` whose `resource` is the lease's id. `resolve` then
looks up the lease, and replaces the placeholder with the permissions that this caller requires.
"""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

import apsw

from cluster.core.access.arguments import Args
from cluster.core.access.permissions import as_list
from cluster.core.access.redaction import Row
from cluster.core.access.rules import AccessRules, Needs, Redacting
from cluster.core.machine.access.grants import Grant, Need
from cluster.core.machine.access.preconditions import Target
from cluster.features.leases import table
from tremula.errors import LimitExceeded
from tremula.limits.keys import LEASE_RENEW_IDS_MAX
from tremula.values.arguments import is_count

USE: Final = "leases.use"
READ: Final = "leases.read"
MANAGE: Final = "leases.manage"


def resolve(
    needs: list[Need],
    principal: str,
    grants: Iterable[Grant],
    connection: apsw.Connection,
    is_current: bool,
) -> Iterator[Need]:
    """Replace each need that names a lease with what this caller needs for that lease.

    `is_current` says that this node has caught up. If it has not, an unknown lease may just have
    been granted to another owner, and is treated as such. If it has, an unknown lease is treated as
    the caller's own, and apply checks the owner again.
    """
    prefixes = writable_prefixes(grants)
    for need in dict.fromkeys(needs):
        if not need.resource:
            yield need
            continue
        lease = table.find(connection, need.resource)
        is_own = is_current if lease is None else lease.owner == principal
        if need.action == READ:
            yield Need(READ, alternative=USE if is_own else MANAGE)
            continue
        yield Need(USE if is_own else MANAGE)
        if lease is not None and lease.key_count:
            key = table.first_key_outside(connection, lease.id, prefixes)
            if key is not None:
                yield Need("keys.write", key, is_concealed=True)


def writable_prefixes(grants: Iterable[Grant]) -> list[str]:
    """Return the scopes of the `keys.write` grants, sorted."""
    return sorted(grant.scope for grant in grants if grant.action == "keys.write")


def needs_for_lease(lease_id: Any, action: str = USE) -> Needs:
    if not is_count(lease_id):
        raise TypeError
    return (Need(action, resource=lease_id),)


def _renew(args: Args, connection: apsw.Connection) -> Needs:
    if len(as_list(args.ids)) > LEASE_RENEW_IDS_MAX:
        raise LimitExceeded("lease_renew_ids", len(args.ids), LEASE_RENEW_IDS_MAX)
    return chain((Need(USE),), *map(needs_for_lease, args.ids))


def _attach(args: Args, connection: apsw.Connection) -> Needs:
    return () if args.lease is None else needs_for_lease(args.lease)


def _targets(args: Args, grants: Iterable[Grant]) -> list[Target]:
    """Make apply verify that the lease still has no key outside the caller's prefixes."""
    prefixes = writable_prefixes(grants)
    return [] if "" in prefixes else [("lease", [args.id, prefixes])]


def _redact(lease: Row, request: Redacting) -> Row:
    readable = [key for key in lease["keys"] if request.allows([Need("keys.read", key)])]
    return {**lease, "keys": readable}


RULES: Final = AccessRules(
    needs={
        "lease()": lambda args, connection: needs_for_lease(args.id),
        "leases()": _renew,
        "lease.read()": lambda args, connection: needs_for_lease(args.id, READ),
        "lease": _attach,
    },
    targets={"lease()": _targets},
    redactions={"lease": _redact},
    resolvers={USE: resolve, READ: resolve},
    own_only={USE: MANAGE},
)
