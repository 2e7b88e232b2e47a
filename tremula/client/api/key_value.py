"""The client's methods that read and write keys."""

from collections.abc import AsyncGenerator, Iterable, Sequence
from typing import Any, Unpack, overload

from tremula.client.api import effects
from tremula.client.api.leases.requests import LeaseOrId
from tremula.client.api.requesting import Requesting, TimeoutOptions
from tremula.client.api.results import Decided, Entry, Page, Written, entry_from_wire
from tremula.effects import Effect
from tremula.protocol import LINEARIZABLE, prefix_range, range_within
from tremula.values.units import Duration


class KeyValue(Requesting):
    """The key-value requests of `TrioClient`."""

    async def put(
        self,
        key: str,
        value: object,
        *,
        ttl: Duration | None = None,
        expected_revision: int | None = None,
        lease: LeaseOrId | None = None,
        keep_ttl: bool = False,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Write a key and return the revision. A value other than bytes or a string becomes JSON.

        The key expires after `ttl`, such as "1h", or with `lease`, a `Lease` or its id. With
        `expected_revision`, the key must be at that revision; 0 means that it must not exist.
        With `keep_ttl`, an existing key keeps its TTL or lease, whatever else is given.
        """
        effect = effects.put(
            key, value, ttl=ttl, expected_revision=expected_revision, lease=lease,
            keep_ttl=keep_ttl or None,
        )  # fmt: skip
        return int(await self.request(*effect, **wait))

    async def delete(
        self, key: str, *, expected_revision: int | None = None, **wait: Unpack[TimeoutOptions]
    ) -> int:
        """Delete a key. Return the revision, or 0 if the key did not exist."""
        effect = effects.delete(key, expected_revision=expected_revision)
        return int(await self.request(*effect, **wait))

    async def increment(
        self,
        key: str,
        amount: int = 1,
        *,
        ttl: Duration | None = None,
        lease: LeaseOrId | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Add to the integer in a key, and return the sum. Concurrent increments never conflict.

        A missing key counts as 0, and gets the `ttl` or `lease`. An existing one keeps its own.
        """
        effect = effects.increment(key, amount, ttl=ttl, lease=lease)
        return int((await self.request(*effect, **wait))[1])

    async def batch(self, operations: Iterable[Effect], **wait: Unpack[TimeoutOptions]) -> Written:
        """Apply effects atomically. A batch can contain any effect except `txn`."""
        return Written(*await self.request("batch", [effects.items(operations)], **wait))

    async def txn(
        self,
        compares: Iterable[Sequence[Any]],
        then: Iterable[Effect] = (),
        otherwise: Iterable[Effect] = (),
        **wait: Unpack[TimeoutOptions],
    ) -> Decided:
        """Atomically apply `then` if every `compare(...)` holds, and `otherwise` if not."""
        name, args = effects.txn(compares, then, otherwise)
        succeeded, results = await self.request(name, args, **wait)
        asked = args[1 if succeeded else 2]
        decoded = [_decode_txn_result(*each) for each in zip(asked, results, strict=True)]
        return Decided(succeeded, decoded)

    @overload
    async def get(
        self, key: str, *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]
    ) -> Entry | None: ...
    @overload
    async def get[T](
        self, key: str, type: type[T], *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]
    ) -> T | None: ...
    @overload
    async def get(
        self, key: str, type: object, *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]
    ) -> Any: ...
    async def get(
        self,
        key: str,
        type: object = None,
        *,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> Entry | Any | None:
        """Return a key's entry, or with `type` its value as that type. A missing key gives None.

        Raises ValueError if the value does not fit the type.
        `level="local"` reads the connected node and may be stale.
        """
        row = await self.request("get", [key, level], **wait)
        if row is None or type is None:
            return None if row is None else entry_from_wire(row)
        from tremula.runtime.api.value_types import decode_value  # slow to import

        return decode_value(key, row[1], type)

    async def range(
        self,
        start: str = "",
        end: str | None = "",
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        keys_only: bool = False,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> Page:
        """Return one page of the keys with `prefix`, from `start` up to but excluding `end`.

        An empty `end` means no upper bound. For the next page, pass the last key as `after`.
        """
        if prefix is not None:
            start, end = range_within(prefix, start, end)
        args = [start, end, limit, after, keys_only, level]
        rows, more, revision = await self.request("range", args, **wait)
        return Page([entry_from_wire(row) for row in rows], more, revision)

    async def every_key(
        self,
        prefix: str = "",
        *,
        keys_only: bool = False,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> AsyncGenerator[Entry]:
        """Yield all keys with `prefix` in order.

        Keys are read page by page. If concurrent writes make the pages inconsistent, it logs a
        warning.
        """
        from tremula.client.api.records.scans import Scan

        scan = Scan(self, prefix_range(prefix), level=level, **wait)
        while (page := await scan.next_page(keys_only=keys_only)) is not None:
            for entry in page.entries:
                yield entry

    async def count(
        self,
        start: str = "",
        end: str | None = "",
        *,
        prefix: str | None = None,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Count the keys with `prefix`, from `start` up to but excluding `end`."""
        if prefix is not None:
            start, end = range_within(prefix, start, end)
        return int(await self.request("count", [start, end, level], **wait))


def _decode_txn_result(item: list[Any], result: Any) -> Any:
    if item[0] == "increment":
        return int(result[1])
    return entry_from_wire(result) if item[0] == "get" and result is not None else result
