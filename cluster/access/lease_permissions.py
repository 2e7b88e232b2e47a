"""The grants that using a lease requires, which depend on its owner and on its keys.

Renewing a lease keeps its keys alive, and revoking it deletes them. So both need `keys.write` for
every attached key, and `leases.manage` unless the caller owns the lease. Attaching a key needs the
same, because it uses up the lease's capacity and changes who may renew it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import apsw

from cluster.access.grants import Grant, Need, first_missing
from cluster.leases import table

USE: Final = "leases.use"
READ: Final = "leases.read"
MANAGE: Final = "leases.manage"


def is_limited_to_own(grants: Iterable[Grant] | None) -> bool:
    """Check whether these grants allow using leases, but not those of other owners."""
    return grants is not None and first_missing(grants, [Need(USE), Need(MANAGE)]) == Need(MANAGE)


def resolve(
    needs: list[Need],
    principal: str,
    grants: Iterable[Grant],
    connection: apsw.Connection,
    is_current: bool,
) -> Iterator[Need]:
    """Replace each need that names a lease with what this caller needs for that lease.

    Unless the state `is_current`, an unknown lease counts as another owner's: this node may not
    have applied its grant yet. Otherwise it counts as the caller's, and apply checks the owner.
    """
    prefixes = writable_prefixes(grants)
    for need in dict.fromkeys(needs):
        if not need.lease:
            yield need
            continue
        lease = table.find(connection, need.lease)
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
