"""The daily write quotas of tokens and certificates, and how much of them is used.

A row belongs to a principal, which is the name under which a caller writes, such as `token:ci`. So
giving a token a new secret does not reset its usage. The row outlives its token for as long as the
cluster still writes in that name, as it does for a schedule. A day ends at 00:00 UTC on the
cluster's clock.
"""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import apsw

from tremula.errors import QuotaExceeded
from tremula.values.rejection import Rejection

DAY_MS: Final = 86_400_000

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS access_quotas(
    principal TEXT PRIMARY KEY,
    quota_bytes INTEGER NOT NULL,    -- per day
    day INTEGER NOT NULL,            -- the day of `used_bytes`, counted from 1970
    used_bytes INTEGER NOT NULL      -- written on that day
) STRICT, WITHOUT ROWID;
"""


class Account(NamedTuple):
    """A principal's quota on one day."""

    principal: str
    quota_bytes: int
    day: int
    used_bytes: int

    @property
    def reset_ms(self) -> int:
        """The time at which the next day begins."""
        return (self.day + 1) * DAY_MS

    def refusal(self, size: int) -> Rejection | None:
        """Return the rejection for a write of this size, unless it fits."""
        if self.used_bytes + size <= self.quota_bytes:
            return None
        fields = self.principal, self.quota_bytes, self.used_bytes, size, self.reset_ms
        return QuotaExceeded(*fields).to_rejection()


def principal_of(name: str, *, is_token: bool) -> str:
    """Return the name under which a token or a certificate writes."""
    return f"token:{name}" if is_token else name


def principals(connection: apsw.Connection) -> frozenset[str]:
    """Return all principals that have a quota."""
    rows: Iterable[Any] = connection.execute("SELECT principal FROM access_quotas")
    return frozenset(principal for (principal,) in rows)


def find(connection: apsw.Connection, principal: str, wall_ms: int) -> Account | None:
    """Return the account of a principal at a time, or None if it has no quota."""
    row: Any = connection.execute(
        "SELECT principal, quota_bytes, ?2, iif(day = ?2, used_bytes, 0) FROM access_quotas"
        " WHERE principal = ?1",
        (principal, wall_ms // DAY_MS),
    ).get
    return None if row is None else Account(*row)


def charge(connection: apsw.Connection, account: Account, size: int) -> None:
    """Add to the bytes that an account has used."""
    connection.execute(
        "UPDATE access_quotas SET used_bytes = iif(day = ?2, used_bytes, 0) + ?3, day = ?2"
        " WHERE principal = ?1",
        (account.principal, account.day, size),
    )


def store(
    connection: apsw.Connection, principal: str, quota_bytes: int, payers: Iterable[tuple[str, str]]
) -> None:
    """Set a quota without changing how much is used, or remove it with 0.

    Setting one also deletes the quotas whose principal has no token and is in none of `payers`.
    These are the `(table, column)` pairs that record in whose name the cluster writes.
    """
    if not quota_bytes:
        connection.execute("DELETE FROM access_quotas WHERE principal = ?", (principal,))
        return
    is_no_payer = "".join(
        f" AND principal NOT IN (SELECT {column} FROM {table} WHERE {column} IS NOT NULL)"
        for table, column in payers
    )
    connection.execute(
        "DELETE FROM access_quotas WHERE NOT EXISTS (SELECT 1 FROM access_tokens"
        " WHERE name IN (substr(principal, 7), principal)"
        " AND iif(identity IS NULL, name, 'token:' || name) = principal)" + is_no_payer
    )
    connection.execute(
        "INSERT INTO access_quotas VALUES(?1, ?2, 0, 0) ON CONFLICT DO UPDATE SET quota_bytes = ?2",
        (principal, quota_bytes),
    )


def with_quota(connection: apsw.Connection, token: dict[str, Any], wall_ms: int) -> dict[str, Any]:
    """Add the quota to the description of a token."""
    principal = principal_of(token["name"], is_token=token["kind"] == "token")
    account = find(connection, principal, wall_ms)
    values = (account.quota_bytes, account.used_bytes, account.reset_ms) if account else (None,) * 3
    return token | dict(zip(("quota_bytes", "used_bytes", "quota_reset_ms"), values, strict=True))
