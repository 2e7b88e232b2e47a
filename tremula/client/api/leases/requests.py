"""The plain requests for leases. lease.py has the lease that renews itself."""

from typing import Any, Final, SupportsIndex, Unpack

from tremula.client.api import effects
from tremula.client.api.leases.lease import TrioLease, unknown_lease
from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms
from tremula.values.units import Duration

TTL_MS_DEFAULT: Final = 10_000

LeaseOrId = SupportsIndex | str
"""A lease, or its ID as an integer or in hexadecimal."""
Details = dict[str, Any]
Rows = list[Details]  # `list` is a method below
Ids = list[int]


class Leases:
    """Manage leases. A request for one that is gone raises Rejected("unknown_lease")."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def grant(
        self,
        ttl: Duration | None = None,
        *,
        id: int | str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Create a lease that the caller must renew, and return its ID."""
        args = [ttl_of(ttl), None if id is None else effects.lease_id(id)]
        return int(await self._requesting.request("lease.grant", args, **wait))

    async def renew(self, *leases: LeaseOrId, **wait: Unpack[TimeoutOptions]) -> Ids:
        """Restart the TTL of leases once. Return the IDs of those that are gone."""
        ids = [effects.lease_id(each) for each in leases]
        return list(await self._requesting.request("lease.renew", [ids], **wait)) if ids else []

    def keep_alive(self, lease: LeaseOrId) -> TrioLease:
        """Return an existing lease that `async with` renews, but does not revoke."""
        return TrioLease(self._requesting, 0, effects.lease_id(lease))

    async def revoke(self, lease: LeaseOrId, **wait: Unpack[TimeoutOptions]) -> int:
        """Delete a lease with its keys, and return the number of keys."""
        args = [effects.lease_id(lease)]
        return int(await self._requesting.request("lease.revoke", args, **wait))

    async def info(self, lease: LeaseOrId, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return `id`, `ttl_ms`, `remaining_ms`, `owner`, `key_count` and `keys`."""
        lease_id = effects.lease_id(lease)
        details = await self._requesting.request("lease.get", [lease_id], **wait)
        if details is None:
            raise unknown_lease(lease_id)
        return dict(details)

    async def list(self, limit: int | None = None, **wait: Unpack[TimeoutOptions]) -> Rows:
        """Return all leases or the first `limit` by ID, as `info` does but without `keys`."""
        found: Rows = []
        more = True
        while more and (limit is None or len(found) < limit):
            after = found[-1]["id"] if found else None
            page, more = await self._requesting.request("lease.list", [after], **wait)
            found += page
        return found[:limit]


def ttl_of(ttl: Duration | None) -> int:
    """Return the TTL in milliseconds, or the default."""
    given = in_ms("ttl", ttl)
    return TTL_MS_DEFAULT if given is None else given
