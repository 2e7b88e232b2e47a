"""Optimistic transactions: read keys, and write only if none of them has changed since."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

from tremula.client.api import effects
from tremula.client.api.requesting import Requesting
from tremula.client.api.results import Entry, Page, entry_from_wire
from tremula.effects import Effect, compare
from tremula.errors import Rejected
from tremula.protocol import LINEARIZABLE
from tremula.runtime.tasks import causes

CONFLICT_ATTEMPTS: Final = 50  # with the default backoff, about 11 s


class Transaction:
    """One attempt. `writes` are applied only if the keys in `reads` still have these revisions."""

    def __init__(self, client: Requesting, conflicts: int = 0) -> None:
        self.client = client
        self.conflicts = conflicts  # of the earlier attempts
        self.reads: dict[str, int] = {}
        self.writes: list[Effect] = []

    async def get(self, *keys: str) -> dict[str, Entry]:
        """Return those of the keys that exist, and make the commit depend on all of them."""
        found = await read_keys(self.client, keys)
        for key in keys:
            self.reads.setdefault(key, found[key].mod_revision if key in found else 0)
        return found

    async def is_empty(self, bounds: tuple[str, str]) -> bool:
        """Return whether a range has no keys. The commit does not depend on that."""
        return not (await read_page(self.client, bounds, 1)).entries


async def transact[T](
    client: Requesting, prepare: Callable[[Transaction], Awaitable[T]]
) -> tuple[T, list[Any]]:
    """Prepare and commit a transaction, and repeat both after a conflict.

    Return the result of `prepare` and the result of each write. The reads are not a snapshot, so
    the caller may rely on them only after the commit. That is why one without writes is sent too.
    """
    options = client.dispatcher.options
    for conflicts in range(CONFLICT_ATTEMPTS):
        if conflicts:
            longest_s = min(options.backoff_s * 2 ** (conflicts - 1), options.backoff_s_max)
            await client.driver.sleep(longest_s * client.random.random())
        txn = Transaction(client, conflicts)
        hook = causes.CURRENT.get()
        causes.CURRENT.set(None)  # the commit validates these reads, so they are no hazard
        try:
            prepared = await prepare(txn)
        finally:
            causes.CURRENT.set(hook)
        compares = [compare(key, "mod_revision", "=", seen) for key, seen in txn.reads.items()]
        succeeded, results = await client.request(*effects.txn(compares, txn.writes))
        if succeeded:
            return prepared, results
    raise Rejected(
        "conflict",
        f"other writers changed the same keys during {CONFLICT_ATTEMPTS} attempts; try again",
    )


async def read_keys(client: Requesting, keys: Iterable[str]) -> dict[str, Entry]:
    """Read keys concurrently, and return those that exist."""
    rows = await client._request_all("get", [[key, LINEARIZABLE] for key in keys])
    return {entry.key: entry for entry in map(entry_from_wire, filter(None, rows))}


async def read_page(
    client: Requesting, bounds: tuple[str, str], limit: int, after: str | None = None
) -> Page:
    """Read one page of a range."""
    rows, more, revision = await client.request("range", [*bounds, limit, after])
    return Page([entry_from_wire(row) for row in rows], more, revision)
