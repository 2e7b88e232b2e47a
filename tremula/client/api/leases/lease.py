"""A lease that its client renews in the background.

    async with client.lease("10s") as lease:
        await client.put("services/web/1", b"10.0.0.7:8080", lease=lease)
        await lease.wait_lost()

docs/reference/locks.md describes it.
"""

from __future__ import annotations

from typing import Final, Self

from tremula.client.api.requesting import Requesting
from tremula.client.connection.connector import log
from tremula.client.connection.renewer import LeaseTerm
from tremula.errors import LeaseLost, Rejected, TremulaError
from tremula.lazy_imports import trio
from tremula.values.lease_ids import format_lease_id
from tremula.values.units import as_duration, format_duration

UNKNOWN_LEASE: Final = "unknown_lease"
REVOKE_TIMEOUT_MS: Final = 5_000


class TrioLease:
    """`async with` grants the lease, renews it during the block, and then revokes it.

    Leaving the block raises `LeaseLost` if the lease was lost, unless the block itself raised.
    """

    def __init__(self, requesting: Requesting, ttl_ms: int, existing_id: int | None = None) -> None:
        """An existing lease is only renewed, and its TTL comes from the cluster."""
        self._ttl_ms = ttl_ms
        self._requesting = requesting
        self._existing_id = existing_id
        self._term: LeaseTerm | None = None

    def __index__(self) -> int:
        return self.id

    def __repr__(self) -> str:
        name = "not granted" if self._term is None else format_lease_id(self.id)
        return f"<Lease {name}, ttl {self.ttl}>"

    @property
    def id(self) -> int:
        """The lease ID."""
        return self._started_term.id

    @property
    def ttl(self) -> str:
        """The TTL, such as "10s"."""
        return format_duration(self._ttl_ms)

    @property
    def deadline(self) -> float:
        """When the lease is lost unless it is renewed, on trio's clock."""
        return self._started_term.deadline

    @property
    def lost(self) -> bool:
        """Whether the lease may be gone. Once true, this stays true."""
        return self._started_term.end_reason is not None

    def check(self) -> None:
        """Raise `LeaseLost` if the lease may be gone."""
        if (reason := self._started_term.end_reason) is not None:
            raise LeaseLost(format_lease_id(self.id), reason)

    async def wait_lost(self, margin_s: float = 0.0) -> None:
        """Wait until the lease is lost, or until at most `margin_s` of it are certain to remain."""
        term = self._started_term
        await trio.lowlevel.checkpoint()
        while not self.lost and trio.current_time() < term.deadline - margin_s:
            with trio.move_on_at(term.deadline - margin_s):
                await term.ended.wait()

    def start(self, lease_id: int, sent_at: float) -> None:
        """Start to renew a lease that was granted by a request sent at this time."""
        self._term = LeaseTerm(lease_id, self._ttl_ms, sent_at)
        self._requesting.renewer.add(self._term)
        self._requesting.open_leases[self] = None

    def lose(self, reason: str) -> None:
        """Stop renewing the lease, and report it as lost."""
        self._started_term.end(reason)
        self._requesting.renewer.remove(self._started_term)

    def stop(self) -> None:
        """Stop renewing the lease, and never revoke it."""
        self.lose("it was released")
        self._requesting.open_leases.pop(self, None)

    async def aclose(self) -> None:
        """Stop renewing the lease, and revoke it if it was granted here."""
        if self not in self._requesting.open_leases:
            return
        self.stop()
        if self._existing_id is None:
            await revoke_or_abandon(self._requesting, self.id)

    async def _abandon(self) -> None:
        """Close the lease for a thread that was interrupted."""
        await trio.lowlevel.checkpoint()  # a task that has just received the grant goes first
        await self.aclose()

    async def __aenter__(self) -> Self:
        if self._term is not None:
            raise RuntimeError("a lease can be entered only once; call `lease` again")
        request, lease_id = self._requesting.request, self._existing_id
        sent_at = trio.current_time()
        if lease_id is None:
            lease_id = await request("lease.grant", [self._ttl_ms])
        elif (details := await request("lease.get", [lease_id])) is not None:
            self._ttl_ms = details["ttl_ms"]
        else:
            raise unknown_lease(lease_id)
        # A grant that had to wait for a connection or a leader leaves little of its TTL certain.
        if self._existing_id or trio.current_time() - sent_at > self._ttl_ms / 3_000:
            sent_at = trio.current_time()
            if await request("lease.renew", [[lease_id]]):
                raise unknown_lease(lease_id)
        self.start(lease_id, sent_at)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        try:
            if error is None:
                self.check()
        finally:
            await self.aclose()

    @property
    def _started_term(self) -> LeaseTerm:
        if self._term is None:
            raise RuntimeError("the lease is not granted yet; use it in a `with` block")
        return self._term


def unknown_lease(lease_id: int) -> Rejected:
    """Return the error for a lease that is gone."""
    name = format_lease_id(lease_id)
    return Rejected(UNKNOWN_LEASE, f"there is no lease {name}; it may have expired or been revoked")


async def revoke_or_abandon(requesting: Requesting, lease_id: int) -> None:
    """Revoke a lease even if the task is cancelled. If that fails, leave it to expire."""
    timeout_ms = min(REVOKE_TIMEOUT_MS, requesting.dispatcher.options.timeout_ms)
    try:
        with trio.CancelScope(shield=True):
            await requesting.request("lease.revoke", [lease_id], timeout=as_duration(timeout_ms))
    except TremulaError as error:
        if error.code != UNKNOWN_LEASE:
            name = format_lease_id(lease_id)
            log.warning("lease %s could not be revoked and is left to expire: %s", name, error)
