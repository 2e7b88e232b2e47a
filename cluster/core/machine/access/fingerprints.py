"""Detect that a caller's rights changed between the permission check and the apply of a request.

A node checks a request against its own state, which may lag. So the operation carries a fingerprint
of the rows that the caller's rights came from, and apply refuses it if those rows differ by then.
The client repeats the request, and the node, which has now caught up, checks it again.

What a fingerprint covers is part of the entry format: all nodes must compute the same number.
"""

from hashlib import blake2b
from typing import Any, Final

import apsw
import msgpack

from cluster.core.machine.access import preconditions
from tremula.limits.keys import TOKENS_MAX

_BYTES: Final = 4
_SHARED_QUERIES: Final = (
    "SELECT is_on FROM access_state",
    "SELECT role FROM access_certificate_role",
    "SELECT name, grants FROM access_roles ORDER BY name",
    "SELECT count(*) FROM access_revocations",
)
_PRINCIPAL_QUERY: Final = (
    "SELECT name, identity, secret_hash, old_hash, grants, roles, over_ms FROM access_tokens"
    " WHERE name IN (?, ?) ORDER BY name"
)


class Fingerprints(dict[str, int]):
    """The fingerprint of each principal, computed on first use. Valid until access changes."""

    def __init__(self, connection: apsw.Connection) -> None:
        super().__init__()
        self._connection = connection
        self._shared: bytes | None = None

    def __missing__(self, principal: str) -> int:
        execute = self._connection.execute
        if self._shared is None:
            self._shared = _digest([execute(query).fetchall() for query in _SHARED_QUERIES])
        names = (principal, principal.partition(":")[2])  # "token:ci" has the row "ci"
        digest = _digest([self._shared, execute(_PRINCIPAL_QUERY, names).fetchall()])
        if len(self) > TOKENS_MAX:  # identity providers and certificates have any number of names
            self.clear()
        fingerprint = self[principal] = int.from_bytes(digest)
        return fingerprint

    def hold(self, given: list[Any]) -> bool:
        """Check the preconditions that an operation carries beside its fingerprint."""
        return preconditions.hold(self._connection, given)


def _digest(rows: object) -> bytes:
    return blake2b(msgpack.packb(rows), digest_size=_BYTES).digest()
