"""The owners (tenants) of webhooks. An owner is only a name, and needs no registration.

The key `owner` of a webhook's definition is authoritative, and the table indexes it. Each owner has
a namespace of its own, `ep_OWNER--NAME`, so that no name collision reveals another owner's webhook.

Pure code that never raises for bad input.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import apsw

SINCE: Final = 10
"""The entry version from which a webhook can have an owner."""
KEY: Final = "owner"
SEPARATOR: Final = "--"
BLOCKED: Final = (
    "the host has no address that this webhook may use: check its name. A webhook with an owner"
    " requires https and a public address, or one in owner_networks in [hooks.webhooks]"
)
"""Replaces the errors of DNS and of the address guard, which would reveal internal names."""

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS webhook_owners(
    id TEXT PRIMARY KEY,             -- of the webhook
    owner TEXT NOT NULL
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS webhook_owners_by_owner ON webhook_owners(owner, id);
"""


def qualified(owner: str, name: str) -> str:
    """Return a name in an owner's namespace, unless it is there already."""
    return name if namespace_of(name) == owner else f"{owner}{SEPARATOR}{name}"


def namespace_of(name: str) -> str | None:
    """Return the owner in whose namespace a name (without `ep_`) is, or None."""
    owner, separator, _ = name.partition(SEPARATOR)
    return owner if separator else None


def find(connection: apsw.Connection, webhook_id: str) -> str | None:
    """Return the owner of a webhook, or None."""
    found = connection.execute("SELECT owner FROM webhook_owners WHERE id = ?", (webhook_id,)).get
    return None if found is None else str(found)


def count(connection: apsw.Connection, owner: str) -> int:
    """Return the number of an owner's webhooks."""
    query = "SELECT count(*) FROM webhook_owners WHERE owner = ?"
    return int(connection.execute(query, (owner,)).get)
