"""Findings of `cluster doctor` for tokens that expire soon, while there is time to rotate them.

Only the leader reports them, so that each appears once. Each node with TLS also reports the default
role of certificates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from cluster.access import state as access_state
from cluster.access.author_findings import orphan_findings
from cluster.findings import Finding, format_seconds
from cluster.machine.machine import Machine

SOON_MS = 7 * 86_400_000
SOON_SHARE = 10
"""A short-lived token is reported only when 1/SOON_SHARE of its lifetime is left."""


def certificate_role_finding(machine: Machine) -> Finding:
    """Warn if a client certificate alone makes its holder an admin."""
    found = access_state.describe_certificate_role(machine.connection)
    subject = "client certificates without an entry of their own"
    if found["is_admin"]:
        remedy = "Give your admins tokens, then run: cluster certs default-role none"
        return Finding("access", "warning", f"{subject} are admins", remedy)
    return Finding("access", "ok", f"{subject} have the role {found['role']}")


class TokenFindings:
    """A node check that reports expiring tokens, and authors that lost their rights."""

    def __init__(
        self, machine: Callable[[], Machine], stamps: Callable[[], tuple[int, int] | None]
    ) -> None:
        """`stamps` returns the leader's `(steady_ms, elapsed_ms)`, or None on a follower."""
        self._machine = machine
        self._stamps = stamps

    def __call__(self) -> Iterator[Finding]:
        if (clocks := self._stamps()) is None:
            return
        machine = self._machine()
        yield from orphan_findings(machine.connection)
        for row in access_state.rows(machine.connection):
            if row.over_ms is not None or row.expires_ms is None or row.lifetime_ms is None:
                continue
            left_ms = row.expires_ms - clocks[0]  # the machine's clock advances only with writes
            if left_ms <= min(SOON_MS, row.lifetime_ms // SOON_SHARE):
                yield Finding(
                    "tokens",
                    "warning",
                    f"{row.name} expires in {format_seconds(left_ms / 1_000)}",
                    f"`cluster token rotate {row.name}` makes another secret, and `cluster token"
                    f" change {row.name} --expires 90d` gives this one more time.",
                )
