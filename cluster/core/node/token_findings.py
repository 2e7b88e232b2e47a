"""Findings of `cluster doctor` for tokens that expire soon, while there is time to rotate them.

Only the leader reports them, so that each appears once. Each node with TLS also reports the default
role of certificates.
"""

from collections.abc import Iterator
from typing import Any

import apsw

from cluster.core.access.author_findings import FINDINGS_MAX
from cluster.core.machine.access import state as access_state
from cluster.core.machine.machine import Machine
from cluster.core.system.findings import Finding, format_seconds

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


def expiry_findings(connection: apsw.Connection, steady_ms: int) -> Iterator[Finding]:
    """Yield a warning for each of the tokens that expire first, and one for all others."""
    expiring: list[Any] = connection.execute(
        "SELECT name, expires_ms - ?1 FROM access_tokens WHERE over_ms IS NULL"
        " AND expires_ms - ?1 <= min(?2, lifetime_ms / ?3) ORDER BY expires_ms, name",
        (steady_ms, SOON_MS, SOON_SHARE),
    ).fetchall()
    for name, left_ms in expiring[:FINDINGS_MAX]:
        yield Finding(
            "tokens",
            "warning",
            f"{name} expires in {format_seconds(left_ms / 1_000)}",
            f"`cluster token rotate {name}` creates a new secret, and `cluster token"
            f" change {name} --expires 90d` extends the current one.",
        )
    if more := len(expiring[FINDINGS_MAX:]):
        yield Finding("tokens", "warning", f"{more} more tokens expire soon", "cluster token list")
