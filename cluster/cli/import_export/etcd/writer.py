"""Write a snapshot of an etcd to the cluster."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

import trio

from cluster.cli.import_export.batches import BATCH_BYTES_MAX
from cluster.cli.import_export.etcd.snapshot import Progress, Snapshot
from tremula.client import TrioClient
from tremula.effects import Effect, put
from tremula.errors import Rejected
from tremula.limits.keys import LEASE_RENEW_IDS_MAX, LEASES_MAX

REVISION_MARGIN: Final = 10 * LEASES_MAX
"""Added to the source's revision, which its watchers see rise further as leases expire."""
BATCH_KEYS_MAX: Final = 250
GRANTS_IN_FLIGHT: Final = 64
RENEWALS_PER_TTL: Final = 4


async def raise_revision(client: TrioClient, snapshot: Snapshot) -> None:
    """Make the cluster's revisions continue above the source's."""
    while True:
        try:
            await client.request("etcd.raise_revision", [snapshot.revision + REVISION_MARGIN])
            return
        except Rejected as error:
            if error.code != "try_again":
                raise


async def write_snapshot(
    client: TrioClient,
    snapshot: Snapshot,
    write: Callable[[Sequence[Effect]], Awaitable[object]],
    progress: Progress,
) -> None:
    """Write the leases and the keys.

    The holders of the leases are stopped, so the leases are renewed here until the last key is
    written. Each then starts with its full TTL.
    """
    granted: list[int] = []
    async with trio.open_nursery() as nursery:
        if snapshot.ttls_ms:
            interval_s = min(snapshot.ttls_ms.values()) / 1000 / RENEWALS_PER_TTL
            nursery.start_soon(_keep_renewing, client, granted, interval_s)
        await _grant(client, snapshot, granted)
        done, total = 0, len(snapshot)
        for batch in _batches(snapshot):
            await write(batch)
            progress(done := done + len(batch), total)
        nursery.cancel_scope.cancel()
    await _renew(client, granted)


async def _grant(client: TrioClient, snapshot: Snapshot, granted: list[int]) -> None:
    pending = iter(snapshot.ttls_ms.items())

    async def grant_pending() -> None:
        for lease, ttl_ms in pending:
            try:
                await client.request("lease.grant", [ttl_ms, lease])
            except Rejected as error:
                if error.code != "lease_exists":  # an interrupted import has granted it
                    raise
            granted.append(lease)

    async with trio.open_nursery() as nursery:
        for _ in range(GRANTS_IN_FLIGHT):
            nursery.start_soon(grant_pending)


async def _keep_renewing(client: TrioClient, leases: list[int], interval_s: float) -> None:
    while True:
        await trio.sleep(interval_s)
        await _renew(client, leases)


async def _renew(client: TrioClient, leases: list[int]) -> None:
    for first in range(0, len(leases), LEASE_RENEW_IDS_MAX):
        ids = leases[first : first + LEASE_RENEW_IDS_MAX]
        if gone := await client.request("lease.renew", [ids]):
            raise Rejected("unknown_lease", f"lease {gone[0]:x} expired during the import")


def _batches(snapshot: Snapshot) -> Iterator[list[Effect]]:
    batch: list[Effect] = []
    size_bytes = 0
    for key, value, lease in snapshot:
        size_bytes += len(key) + len(value)
        batch.append(put(key, value, lease=lease))
        if len(batch) == BATCH_KEYS_MAX or size_bytes >= BATCH_BYTES_MAX:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch
