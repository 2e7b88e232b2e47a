"""The types that a store and its collections have in an async function."""

import json
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol, SupportsIndex, overload

from tremula.records.indexes import Codec, Index, Record
from tremula.records.tuples import Key, Subspace
from tremula.values.units import Duration


class AsyncStore(Protocol):
    """The type of a `Store` in an async function. Its reads must be awaited, and writes may be."""

    @overload
    async def get[T](self, key: str, type: type[T]) -> T | None: ...
    @overload
    async def get(self, key: str, type: object = ...) -> Any | None: ...
    @overload
    async def get_many[T](self, keys: Iterable[str], type: type[T]) -> dict[str, T]: ...
    @overload
    async def get_many(self, keys: Iterable[str], type: object = ...) -> dict[str, Any]: ...
    @overload
    async def range[T](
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
    async def range(
        self,
        start: str = "",
        end: str = "",
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | None = None,
        type: object = ...,
    ) -> dict[str, Any]: ...
    async def count(self, start: str = "", end: str = "", *, prefix: str | None = None) -> int: ...
    def collection(
        self, space: Subspace | Key, indexes: Iterable[Index] = (), *, codec: Codec = json
    ) -> AsyncStoreCollection: ...
    def put(
        self,
        key: str,
        value: object,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | str | None = None,
        keep_ttl: bool | None = None,
        keep_unknown: bool | None = None,
    ) -> Awaitable[None]: ...
    def delete(self, key: str) -> Awaitable[None]: ...
    def increment(
        self,
        key: str,
        amount: int = 1,
        *,
        ttl: Duration | None = None,
        lease: SupportsIndex | str | None = None,
    ) -> Awaitable[None]: ...


class AsyncStoreCollection(Protocol):
    """The type of a `StoreCollection` in an async function. Its writes read, so await them too."""

    @property
    def records(self) -> Subspace: ...
    async def get(self, record_id: Key) -> Record | None: ...
    async def put(
        self, record_id: Key, value: Any, *, keep_ttl: bool | None = None, keep_unknown: bool = True
    ) -> None: ...
    async def delete(self, record_id: Key) -> None: ...
    async def update(
        self,
        record_id: Key,
        function: Callable[[Any], Any],
        *,
        keep_ttl: bool | None = None,
        keep_unknown: bool = True,
    ) -> Record | None: ...
    async def lookup(self, index: str, value: Key) -> list[Record]: ...
    async def scan(
        self,
        index: str | None = None,
        *,
        prefix: Key = (),
        start: Key = (),
        end: Key = (),
        limit: int | None = None,
    ) -> list[Record]: ...
