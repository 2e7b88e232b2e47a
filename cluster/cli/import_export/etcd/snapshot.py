"""The keys and leases of an etcd at one revision, kept in a temporary database until they are
checked and written."""

from collections.abc import Callable, Iterator
from contextlib import aclosing
from typing import Final, NamedTuple

import apsw

from cluster.cli.import_export.etcd.source import EtcdSource
from cluster.cli.import_export.exports import quoted
from cluster.core.machine.key_history.keys import as_text
from tremula.limits.keys import (
    KEY_BYTES_MAX,
    LEASE_BYTES_MAX,
    LEASE_KEYS_MAX,
    TTL_MS_MAX,
    VALUE_BYTES_MAX,
)

Progress = Callable[[int, int], None]  # takes the keys that are done, and all keys

_SCHEMA: Final = """
CREATE TABLE keys(key BLOB UNIQUE, lease INTEGER, create_revision INTEGER, value BLOB);
CREATE INDEX keys_by_lease ON keys(lease);
CREATE INDEX keys_by_age ON keys(create_revision, key);
"""


class EtcdKey(NamedTuple):
    """A key that can be imported."""

    key: str
    value: bytes
    lease: int | None


class Snapshot:
    """The data to import. `problems` describes the items that cannot be stored."""

    def __init__(self) -> None:
        self._keys = apsw.Connection("")  # an unnamed file, which only this process can read
        self._keys.execute(_SCHEMA)
        self.revision = 0
        self.ttls_ms: dict[int, int] = {}
        self.problems: list[str] = []
        self.expired_keys = 0
        self._leases_with_keys: set[int] = set()

    def close(self) -> None:
        """Delete the temporary database."""
        self._keys.close()

    def __len__(self) -> int:
        return int(self._keys.execute("SELECT count(*) FROM keys").get)

    def __iter__(self) -> Iterator[EtcdKey]:
        """Yield the keys in the order of their creation, which decides who holds a lock."""
        query = "SELECT key, value, lease FROM keys ORDER BY create_revision, key"
        for key, value, lease in self._keys.execute(query):
            yield EtcdKey(key.decode(), value, lease or None)

    def find(self, key: str) -> EtcdKey | None:
        """Look a key up."""
        row = self._keys.execute("SELECT value, lease FROM keys WHERE key = ?", (key.encode(),)).get
        return None if row is None else EtcdKey(key, row[0], row[1] or None)

    def drop(self, key: str) -> None:
        """Leave a key out."""
        self._keys.execute("DELETE FROM keys WHERE key = ?", (key.encode(),))

    async def read(self, source: EtcdSource, progress: Progress) -> None:
        """Read the current revision of the source."""
        self.revision = await source.revision()
        done = 0
        async with aclosing(source.pages(self.revision)) as pages:
            async for page in pages:
                with self._keys:
                    for each in page.kvs:
                        self._add(each.key, each.lease, each.create_revision, each.value)
                progress(done + len(page.kvs), done + page.count)
                done += len(page.kvs)
        for lease in sorted(await source.lease_ids() | self._leases_with_keys):
            self._add_lease(lease, await source.granted_ttl_s(lease) * 1000)
            progress(done, done)

    async def count_writes(self, source: EtcdSource) -> int:
        """Count the source's revisions since this one, except those at which a lease ended.

        Leases keep expiring after their holders have stopped, and each takes one revision.
        """
        revisions = await source.revision() - self.revision
        if revisions == 0:
            return 0
        return max(0, revisions - len(self._leases_with_keys - await source.lease_ids()))

    def _add(self, key: bytes, lease: int, create_revision: int, value: bytes) -> None:
        if lease:
            self._leases_with_keys.add(lease)
        if problem := _key_problem(key, value):
            self.problems.append(f"key {quoted(key)} {problem}")
        else:
            row = key, lease, create_revision, value
            self._keys.execute("INSERT OR REPLACE INTO keys VALUES(?, ?, ?, ?)", row)

    def _add_lease(self, lease: int, ttl_ms: int) -> None:
        query = "SELECT count(*), coalesce(sum(length(value)), 0) FROM keys WHERE lease = ?"
        count, size_bytes = self._keys.execute(query, (lease,)).get
        if ttl_ms <= 0:
            self.expired_keys += count
        elif problem := _lease_problem(lease, count, size_bytes):
            self.problems.append(f"lease {lease:x} {problem}")
        else:
            self.ttls_ms[lease] = min(ttl_ms, TTL_MS_MAX)
            return
        self._keys.execute("DELETE FROM keys WHERE lease = ?", (lease,))


def _key_problem(key: bytes, value: bytes) -> str | None:
    if as_text(key) is None:
        return "is not UTF-8"
    if len(key) > KEY_BYTES_MAX:
        return f"has {len(key)} bytes, more than {KEY_BYTES_MAX}"
    if len(value) > VALUE_BYTES_MAX:
        return f"has a value of {len(value)} bytes, more than {VALUE_BYTES_MAX}"
    return None


def _lease_problem(lease: int, count: int, size_bytes: int) -> str | None:
    if lease < 0:
        return "has a negative id"
    if count > LEASE_KEYS_MAX:
        return f"has {count} keys, more than {LEASE_KEYS_MAX}"
    if size_bytes > LEASE_BYTES_MAX:
        return f"has values of {size_bytes} bytes in all, more than {LEASE_BYTES_MAX}"
    return None
