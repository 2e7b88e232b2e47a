"""`context.store`: reads and writes that commit with the completion of an event or a job.

This is optimistic concurrency control. The store buffers its writes as effects, and records the
keys and ranges that it reads (the read set). `close` puts a check of the read set in front of the
writes. If a value has changed by then, the cluster refuses the commit, and the function runs again.

A read combines three layers, of which the first wins: this attempt's writes, the *known* values,
and a request to the cluster. Known values come with the attempt, and include what earlier events of
the same key have written but not committed yet.

The store also learns which of those keys have a TTL or a lease, because a put that follows a read
must say what becomes of it.

Reads are written once, as coroutines. For a sync function they never suspend, and `finish` runs
them without an event loop.
"""

from __future__ import annotations

import json
from collections.abc import (
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, SupportsIndex, cast, overload

from tremula import effects
from tremula.effects import Effect
from tremula.limits.keys import (
    TRANSACTION_RANGE_BYTES_MAX,
    TRANSACTION_RANGE_KEYS_MAX,
    TRANSACTION_READS_MAX,
)
from tremula.protocol import LINEARIZABLE, range_within
from tremula.runtime.api.earlier import LocalValues
from tremula.runtime.api.key_reader import Values
from tremula.runtime.api.postponement import PutPostponed
from tremula.runtime.api.stored_values import StoredValues
from tremula.runtime.tasks import causes
from tremula.runtime.tasks.clock import current_clock
from tremula.runtime.tasks.coroutines import finish
from tremula.values import expiries, hazards, read_sets
from tremula.values.arguments import is_count
from tremula.values.counters import incremented
from tremula.values.read_sets import Range, overlaid, successor
from tremula.values.units import Duration

if TYPE_CHECKING:  # most programs never need them
    from tremula.records.indexes import Codec, Index
    from tremula.records.tuples import Key, Subspace
    from tremula.runtime.api.store_collection import StoreCollection


class _Done:
    """Lets an async function await a write, although it need not."""

    def __await__(self) -> Generator[None]:
        yield from ()


_DONE: Final = _Done()
_RANGES_TOO_LARGE: Final = (
    f"the ranges and counts of a transaction cover at most {TRANSACTION_RANGE_KEYS_MAX} keys and"
    f" {TRANSACTION_RANGE_BYTES_MAX} bytes of values: pass a limit, or keep a counter"
)


class Store:
    """The keys of the cluster, inside the transaction of one attempt.

    Its writes commit with the completion of the event or job, if no value that it has read has
    changed. Otherwise the function runs again, without using an attempt. In an async function,
    await the reads; see `AsyncStore`.
    """

    def __init__(
        self,
        client: Callable[[], Any],
        known: Mapping[str, bytes | None],
        *,
        is_async: bool,
        expiring: Collection[str] = (),
        is_for_rule: bool = False,
        on_writes: Callable[[], None] | None = None,
        clock: Callable[[], float] | None = None,
        reader: Callable[[Sequence[str]], Awaitable[Values]] | None = None,
    ) -> None:
        """`known` has current values, which save a request to the cluster.

        `expiring` has those of their keys with a TTL or a lease. A series passes a set, which also
        gets the fetched ones. The put of a veto rule only rewrites the value of another write.
        `on_writes` is called at the end if the store has any. `clock` times the transaction.
        `reader` reads keys more cheaply than the client, unless it returns None.
        """
        self._client = client
        self._reader = reader
        self._known = known
        self._expiring = expiring if isinstance(expiring, set) else set(expiring)
        self._has_set_expiry = False
        self._is_for_rule = is_for_rule
        self._got: set[str] = set()  # the keys whose values the function has got
        self._is_async = is_async
        self._clock = clock or current_clock()
        self._began = self._clock()
        self._reads: dict[str, bytes | None] = {}
        self._unseen: set[str] = set()  # that a collection has read only to update its indexes
        # The ranges that were read, as an ordered set of (first key, range).
        self._ranges: dict[tuple[str, Range], None] = {}
        # The values found in those ranges. They need no entry of their own in the read set.
        self._in_ranges: dict[str, bytes] = {}
        self._writes: list[Effect] = []
        self._on_writes = on_writes
        self._fetches = 0
        self._values = StoredValues(can_postpone=True)
        self._has_known_read = False
        self._is_closed = False

    @overload
    def get[T](self, key: str, type: type[T]) -> T | None: ...
    @overload
    def get(self, key: str, type: object = ...) -> Any | None: ...
    def get(self, key: str, type: Any = Any) -> Any:
        """Return the value of a key as `type`, or None if the key does not exist.

        Without a type, JSON is parsed, text is a string, and anything else is bytes. The result
        includes this attempt's own writes. Raises ValueError if the value does not fit the type.
        """
        self._check_open()
        effects._text("key", key)  # validates it
        self._got.add(key)
        must_fetch = not self._is_overwritten(key) and not self._read_known(key)
        if self._is_async:
            return self._get_async(key, type, must_fetch)
        if must_fetch:
            finish(self._fetch_key(key))
        return self._values.decode(key, self._current(key), type)

    @overload
    def get_many[T](self, keys: Iterable[str], type: type[T]) -> dict[str, T]: ...
    @overload
    def get_many(self, keys: Iterable[str], type: object = ...) -> dict[str, Any]: ...
    def get_many(self, keys: Iterable[str], type: Any = Any) -> dict[str, Any]:
        """Read several keys as `get` does, with one request, and return those that exist."""
        if isinstance(keys, str):
            raise TypeError("keys: expected several keys, got one string")
        wanted = [effects._text("key", key) for key in keys]

        async def read() -> dict[str, Any]:
            rows = await self._read_keys(wanted)
            return {key: self._values.decode(key, value, type) for key, value in rows.items()}

        return self._run(read())

    @overload
    def range[T](
        self,
        start: str = "",
        end: str = "",
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        type: type[T],
    ) -> dict[str, T]: ...
    @overload
    def range(
        self,
        start: str = "",
        end: str = "",
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        type: object = ...,
    ) -> dict[str, Any]: ...
    def range(
        self,
        start: str = "",
        end: str = "",
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        type: Any = Any,
    ) -> dict[str, Any]:
        """Return the keys with `prefix`, from `start` up to but excluding `end`, in order.

        Their values are those of `get`. With `limit`, only the first keys are read, and changes to
        later ones are no conflict. To continue, pass the last key as `after`.
        """
        if prefix is not None:
            start, end = range_within(prefix, start, end)
        if after is not None:
            start = max(start, successor(after))

        async def read() -> dict[str, Any]:
            rows = await self._read_range(start, end, limit)
            return {key: self._values.decode(key, value, type) for key, value in rows.items()}

        return self._run(read())

    def count(self, start: str = "", end: str = "", *, prefix: str | None = None) -> int:
        """Count the keys of a range. A change of their values is no conflict."""
        if prefix is not None:
            start, end = range_within(prefix, start, end)

        async def read() -> int:
            return len(await self._read_range(start, end, None, keys_only=True))

        return self._run(read())

    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> StoreCollection:
        """Return the records and indexes of `client.collection`, as a part of this transaction."""
        from tremula.records.indexes import Layout
        from tremula.runtime.api.store_collection import StoreCollection

        return StoreCollection(self, Layout(space, indexes, codec))

    def put(
        self,
        key: str,
        value: object,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | str | None = None,
        keep_ttl: bool | None = None,
        keep_unknown: bool | None = None,
    ) -> None:
        """Write a key. Bytes are stored unchanged, a string as UTF-8, and other values as JSON.

        After a read of a key with a TTL or a lease, say what becomes of it: pass a new `ttl` or
        `lease`, `keep_ttl=True` to keep it, or `keep_ttl=False` to make the key permanent.
        With `keep_ttl=True`, `ttl` or `lease` applies only to a new key.

        `keep_unknown` says whether to keep the stored fields that the class of an earlier `get`
        does not declare. By default, the objects that were read keep them. If another object would
        get them, or they would be lost, the event, job or step is postponed.
        """
        value = self._values.to_put(key, value, keep_unknown)
        effect = effects.put(key, value, ttl=ttl, lease=lease, keep_ttl=keep_ttl)
        if key in self._expiring or self._has_set_expiry:
            self._check_expiry(effect.arguments, self._writes)
        self._has_set_expiry |= ttl is not None or lease is not None
        return self._write(effect)

    def delete(self, key: str) -> None:
        """Delete a key, if it exists."""
        self._values.forget(key)
        return self._write(effects.delete(key))

    def increment(
        self,
        key: str,
        amount: int = 1,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | str | None = None,
    ) -> None:
        """Add to a counter without reading it, so that it cannot conflict.

        A new key gets the `ttl` or `lease`, and an existing one keeps its own.
        """
        self._has_set_expiry |= ttl is not None or lease is not None
        return self._write(effects.increment(key, amount, ttl=ttl, lease=lease))

    def _note_overwrite(self, key: str) -> None:
        if not has_read(self, key):
            self._unseen.add(key)

    def _check_expiry(self, put: Sequence[Any], earlier: Iterable[Effect]) -> None:
        """Report a put that silently ends the expiry of a key which the function has got."""
        key = put[0]
        if key not in self._got or self._is_for_rule or not expiries.is_unstated(put):
            return
        expiring = self._expiring & {key}
        if writes := [(each.name, each.arguments) for each in earlier if key in each.arguments[:1]]:
            values = {key: self._reads.get(key, self._in_ranges.get(key))}
            read_sets.apply_writes(values, expiring, writes)
        if expiring:
            hazards.report_lost_expiry(key)

    def _note_row(self, row: Sequence[Any]) -> bytes:
        """Return the value of a key that was fetched, and note whether it expires."""
        key = row[0]
        if key not in self._known:  # whose state may be newer
            self._expiring.discard(key)
            if expiries.is_in_row(row):
                self._expiring.add(key)
        return bytes(row[1] or b"")

    # The next two have the types that a sync function sees. `AsyncStore` declares the others.

    def _write(self, effect: Effect) -> None:
        self._check_open()
        self._writes.append(effect)
        return _DONE if self._is_async else None  # type: ignore[return-value]

    def _run[T](self, read: Coroutine[Any, Any, T]) -> T:
        return read if self._is_async else finish(read)  # type: ignore[return-value]

    async def _fetch(self, request: Callable[..., Any], *arguments: object) -> Any:
        """Call a method of the client, without counting that as an unvalidated read."""
        hook = causes.CURRENT.get()
        causes.CURRENT.set(None)
        try:
            return await request(*arguments) if self._is_async else request(*arguments)
        finally:
            causes.CURRENT.set(hook)

    async def _fetch_key(self, key: str) -> None:
        self._fetches += 1
        if not await self._fetch_cheaply((key,)):
            row = await self._fetch(self._client().get, key)
            self._record_read(key, None if row is None else self._note_row(row))

    async def _fetch_cheaply(self, keys: Sequence[str]) -> bool:
        """Read keys with the reader, and return whether that was possible."""
        found = await self._reader(keys) if self._reader else None
        if found is None:
            return False
        values, expiring = found
        self._expiring.difference_update(keys)
        self._expiring.update(expiring)
        for key, value in zip(keys, values, strict=True):
            self._record_read(key, value)
        return True

    async def _read_keys(self, keys: Iterable[str]) -> dict[str, bytes]:
        """Return the current values of those keys that exist."""
        self._check_open()
        keys = dict.fromkeys(keys)
        self._got.update(keys)
        missing = [key for key in keys if not (self._is_overwritten(key) or self._read_known(key))]
        if missing:
            self._check_read_count(len(missing))
            self._fetches += len(missing)
            if not await self._fetch_cheaply(missing):
                arguments = [[key, LINEARIZABLE] for key in missing]
                rows = await self._fetch(self._client()._request_all, "get", arguments)
                for key, row in zip(missing, rows, strict=True):
                    self._record_read(key, None if row is None else self._note_row(row))
        return {key: value for key in keys if (value := self._current(key)) is not None}

    async def _read_range(
        self, start: str, end: str, limit: int | None, *, keys_only: bool = False
    ) -> dict[str, bytes]:
        """Return the first current rows of a range, and record the part that they depend on."""
        self._check_open()
        if not (isinstance(start, str) and isinstance(end, str)):
            raise TypeError("the start and the end of a range must be strings")
        if limit is not None and not is_count(limit, 1):
            raise ValueError(f"limit: expected a positive integer, got {limit!r}")
        if end and start >= end:
            return {}
        wanted = limit or TRANSACTION_RANGE_KEYS_MAX + 1
        found: dict[str, bytes] = {}  # before this attempt's writes
        keys: list[str] = []  # after them
        position, more = start, True
        while more and len(keys) < wanted:
            size_bytes = 0 if keys_only else sum(map(len, found.values()))
            if len(found) > TRANSACTION_RANGE_KEYS_MAX or size_bytes > TRANSACTION_RANGE_BYTES_MAX:
                raise ValueError(_RANGES_TOO_LARGE)
            page, more = await self._fetch_page(position, end, wanted - len(keys), keys_only)
            page_end = successor(max(page)) if more else end
            earlier = overlaid(page, self._known, position, page_end)
            self._has_known_read |= earlier != page
            found |= earlier
            keys = sorted(overlaid(found, self._written_keys(), start, page_end))[:wanted]
            position = page_end
        # A full result depends only on the part of the range up to its last key.
        if len(keys) == limit:
            end = successor(keys[-1])
            found = overlaid(found, {}, start, end)
        elif len(keys) == wanted:
            raise ValueError(_RANGES_TOO_LARGE)
        self._record_range(start, Range.of(end, found, keys_only=keys_only))
        if keys_only:
            return dict.fromkeys(keys, b"")
        self._in_ranges |= found
        self._got.update(keys)
        written = self._written_keys()
        return {
            key: self._after_writes(key, found.get(key)) or b"" if key in written else found[key]
            for key in keys
        }

    async def _fetch_page(
        self, start: str, end: str, limit: int, keys_only: bool
    ) -> tuple[dict[str, bytes], bool]:
        """Return committed rows, and whether more follow."""
        # Fetch one more row for each uncommitted delete in the range, which may hide a row.
        for key, value in {**self._known, **self._written_keys()}.items():
            limit += value is None and read_sets.is_within(key, start, end)
        if isinstance(self._known, LocalValues):
            self._has_known_read = True
            rows, more = self._known.read_range(start, end, limit, keys_only)
        else:
            self._fetches += 1
            arguments = [start, end, min(limit, TRANSACTION_RANGE_KEYS_MAX), None, keys_only]
            rows, more, _ = await self._fetch(self._client().request, "range", arguments)
        return {row[0]: self._note_row(row) for row in rows}, more

    def _written_keys(self) -> dict[str, bytes | None]:
        """Return the keys that this attempt has written, with None for those that it deleted."""
        return {
            str(write.arguments[0]): None if write.name == "delete" else b""
            for write in self._writes
        }

    async def _get_async(self, key: str, hint: Any, must_fetch: bool) -> Any:
        if must_fetch:
            await self._fetch_key(key)
        return self._values.decode(key, self._current(key), hint)

    def _is_overwritten(self, key: str) -> bool:
        return any(each.arguments[0] == key and each.name != "increment" for each in self._writes)

    def _read_known(self, key: str) -> bool:
        """Read a key without a request, and return whether that was possible."""
        if key not in self._reads and key not in self._in_ranges:
            try:
                self._record_read(key, self._known[key])
            except KeyError:
                return False
            self._has_known_read = True
            if key not in self._known and cast(LocalValues, self._known).expires(key):
                self._expiring.add(key)
        return True

    def _record_read(self, key: str, value: bytes | None) -> None:
        if key not in self._reads:  # concurrent reads of one key must agree
            self._check_read_count(1)
            self._reads[key] = value

    def _record_range(self, start: str, found: Range) -> None:
        if (start, found) not in self._ranges:
            self._check_read_count(1)
            if not read_sets.are_within_limits([found, *(each for _, each in self._ranges)]):
                raise ValueError(_RANGES_TOO_LARGE)
            self._ranges[start, found] = None

    def _check_read_count(self, added: int) -> None:
        if len(self._reads) + len(self._ranges) + added > TRANSACTION_READS_MAX:
            raise ValueError(
                f"a transaction reads at most {TRANSACTION_READS_MAX} keys, ranges and indexed"
                " records: split the work into several events"
            )

    def _current(self, key: str) -> bytes | None:
        return self._after_writes(key, self._reads.get(key, self._in_ranges.get(key)))

    def _after_writes(self, key: str, value: bytes | None) -> bytes | None:
        for write in self._writes:
            written: tuple[Any, ...] = write.arguments
            if written[0] == key and write.name == "increment":
                value = incremented(value, written[1])
            elif written[0] == key:
                value = written[1] if write.name == "put" else None
        return value

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError("this transaction has ended: use the store only during its attempt")


def close(store: Store, returned: tuple[Effect, ...] = ()) -> tuple[Effect, ...]:
    """End a transaction, and return its effects. `returned` are the function's other effects."""
    if store._is_closed:
        return returned
    store._is_closed = True
    writes = (*store._writes, *returned)
    # Without writes, a single response is a consistent snapshot, and needs no check.
    is_serializable = not writes and store._fetches == 1 and not store._has_known_read
    if is_serializable or not (store._reads or store._ranges):
        return writes
    took_ms = int(1000 * (store._clock() - store._began))
    check = Effect(read_sets.CHECK, (reads_of(store), read_sets.reservation_ms(took_ms)))
    return (check, *_with_marks(store, writes))


def _with_marks(store: Store, writes: Iterable[Effect]) -> list[Effect]:
    """Mark the puts that must keep an expiry which was added after the read. Hot path."""
    marked = []
    settled = set(store._expiring)
    for write in writes:
        name = write.name
        key: Any = write.arguments[0] if name in ("put", "delete") and write.arguments else None
        if (store._reads.get(key) is not None or key in store._in_ranges) and key not in settled:
            if name == "put" and expiries.is_unstated(write.arguments):
                write = Effect(name, expiries.marked(write.arguments))
            elif not expiries.is_kept(name, write.arguments):
                settled.add(key)
        marked.append(write)
    return marked


def prepare(store: Store, returned: Sequence[Effect] = ()) -> list[Effect]:
    """Check the transaction and the function's other effects, and return the store's writes.

    Raises HazardError or PutPostponed.
    """
    if postponed := postponement(store):
        raise postponed
    if store._writes and store._on_writes is not None:
        store._on_writes()
    for number, effect in enumerate(() if store._is_for_rule else returned):
        for put in _puts_in(effect.name, effect.arguments):
            store._values.check_returned(put[0], put[1], getattr(effect, "_unencoded", None))
            store._check_expiry(put, chain(store._writes, islice(returned, number)))
    return store._writes


def postponement(store: Store | None) -> PutPostponed | None:
    """Return why an attempt is postponed, however its function has ended."""
    return None if store is None else store._values.postponed


def _puts_in(name: object, arguments: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Yield the arguments of each put that an effect may apply."""
    match name, arguments:
        case "put", [str(), _, *_]:
            yield arguments
        case ("batch", [*branches]) | ("txn", [_, *branches]):
            for item in chain.from_iterable(filter(None, branches[:2])):
                yield from _puts_in(item[0], item[1:]) if item else ()


def has_read(store: Store, key: str) -> bool:
    """Return whether the function has read the value of a key, which the commit validates."""
    if key in store._unseen:
        return False
    return key in store._reads or any(
        read_sets.is_within(key, start, found.end) and found.size_bytes is not None
        for start, found in store._ranges
    )


def reads_of(store: Store) -> list[read_sets.Read]:
    """Return the read set of a transaction."""
    reads: list[read_sets.Read] = [
        [key, read_sets.fingerprint(value)] for key, value in store._reads.items()
    ]
    for start, found in store._ranges:
        reads.append([start, [*found]])
    return reads
