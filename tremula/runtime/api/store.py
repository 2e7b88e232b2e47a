"""`context.store`: reads and writes that commit with the completion of an event or a job."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Generator, Mapping
from typing import Any, Final, SupportsIndex

from tremula import effects
from tremula.effects import Effect
from tremula.limits.keys import TRANSACTION_READS_MAX
from tremula.runtime.api.stored_values import StoredValues
from tremula.values import read_sets
from tremula.values.counters import incremented
from tremula.values.units import Duration


class _Done:
    """Lets an async function await a write, although it need not."""

    def __await__(self) -> Generator[None, None, None]:
        yield from ()


_DONE: Final = _Done()


class Store:
    """The keys of the cluster, inside the transaction of one attempt.

    Its writes commit with the completion of the event or job, if no value that it has read has
    changed. Otherwise the function runs again, without using an attempt. In an async function,
    await `get`.
    """

    def __init__(
        self, client: Callable[[], Any], known: Mapping[str, bytes | None], *, is_async: bool
    ) -> None:
        """`known` has current values, which save a request to the cluster."""
        self._client = client
        self._known = known
        self._is_async = is_async
        self._began = time.monotonic()
        self._reads: dict[str, bytes | None] = {}
        self._writes: list[Effect] = []
        self._values = StoredValues()
        self._has_known_read = False
        self._is_closed = False

    def get(self, key: str, type: Any = Any) -> Any:
        """Return the value of a key as `type`, or None if the key does not exist.

        Without a type, JSON is parsed, text is a string, and anything else is bytes. The result
        includes this attempt's own writes. Raises ValueError if the value does not fit the type.
        """
        self._check_open()
        effects.get(key)  # validates it
        must_fetch = not self._is_overwritten(key) and not self._read_known(key)
        if self._is_async:
            return self._get_async(key, type, must_fetch)
        if must_fetch:
            self._record_read(key, _value_of(self._client().get(key)))
        return self._values.decode(key, self._current(key), type)

    def put(
        self,
        key: str,
        value: object,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | str | None = None,
    ) -> Any:
        """Write a key. Bytes are stored unchanged, a string as UTF-8, and other values as JSON."""
        return self._write(effects.put(key, self._values.to_put(key, value), ttl=ttl, lease=lease))

    def delete(self, key: str) -> Any:
        """Delete a key, if it exists."""
        self._values.forget(key)
        return self._write(effects.delete(key))

    def increment(self, key: str, amount: int = 1) -> Any:
        """Add to a counter without reading it, so that it cannot conflict."""
        return self._write(effects.increment(key, amount))

    def _write(self, effect: Effect) -> Awaitable[None] | None:
        self._check_open()
        self._writes.append(effect)
        return _DONE if self._is_async else None

    async def _get_async(self, key: str, hint: Any, must_fetch: bool) -> Any:
        if must_fetch:
            self._record_read(key, _value_of(await self._client().get(key)))
        return self._values.decode(key, self._current(key), hint)

    def _is_overwritten(self, key: str) -> bool:
        return any(each.arguments[0] == key and each.name != "increment" for each in self._writes)

    def _read_known(self, key: str) -> bool:
        """Read a key without a request, and return whether that was possible."""
        if key not in self._reads:
            try:
                self._record_read(key, self._known[key])
            except KeyError:
                return False
            self._has_known_read = True
        return True

    def _record_read(self, key: str, value: bytes | None) -> None:
        if key not in self._reads and len(self._reads) >= TRANSACTION_READS_MAX:
            raise ValueError(
                f"a transaction reads at most {TRANSACTION_READS_MAX} keys: split the work into"
                " several events, or read with context.client, whose reads are not validated"
            )
        self._reads.setdefault(key, value)  # concurrent reads of one key must agree

    def _current(self, key: str) -> bytes | None:
        value = self._reads.get(key)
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
    is_serializable = not writes and len(store._reads) == 1 and not store._has_known_read
    if not store._reads or is_serializable:  # a single committed value needs no validation
        return writes
    took_ms = int(1000 * (time.monotonic() - store._began))
    check = Effect(read_sets.CHECK, (reads_of(store), read_sets.reservation_ms(took_ms)))
    return (check, *writes)


def reads_of(store: Store) -> list[read_sets.Read]:
    """Return the read set of a transaction."""
    return [[key, read_sets.fingerprint(value)] for key, value in store._reads.items()]


def _value_of(entry: Any) -> bytes | None:
    return None if entry is None else bytes(entry.value)
