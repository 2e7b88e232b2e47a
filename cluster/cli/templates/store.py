"""The data source of a template on a machine that is not a node.

It needs only the grant `keys.read` for the keys that the template reads, and `observe` for members.

A *query* is one thing that a template reads: a key, a prefix or the members. A *view* maps queries
to their results. After a read, each query is watched or polled, so that a change causes a render.
"""

from collections.abc import Collection
from typing import Any, Final

import trio

from hooks.limits import HookLimits
from hooks.templates.store import (
    MEMBERS,
    PREFIX,
    Query,
    RenderError,
    Rows,
    Store,
    TooMuchData,
    View,
)
from tremula.client import TrioClient
from tremula.errors import Forbidden, Rejected, TremulaError
from tremula.protocol import LINEARIZABLE, prefix_range

WATCHES_MAX: Final = 128  # half of a connection's default limit; further queries are polled
POLL_S: Final = 1.0


class ReadForbidden(RenderError):
    """The caller lacks a grant for data that the template reads."""


class ClusterStore(Store):
    """Reads through a client. With a nursery, it sets `changed` when that data changes."""

    def __init__(
        self, client: TrioClient, limits: HookLimits, nursery: trio.Nursery | None = None
    ) -> None:
        self.changed = trio.Event()  # the owner replaces it before each render
        self._client = client
        self._limits = limits
        self._nursery = nursery
        self._watches: dict[Query, trio.CancelScope] = {}
        self._polled: View = {}
        if nursery is not None:
            nursery.start_soon(self._poll)

    async def read(self, queries: Collection[Query]) -> View:
        """Return the result of each query, and start following the new queries.

        All keys are read at one revision, and members separately. Raises TremulaError if the
        cluster is down.
        """
        of_keys = [query for query in queries if query.function != MEMBERS]
        try:
            view, revision = await self._read_keys(of_keys) if of_keys else ({}, 0)
            if Query(MEMBERS) in queries:
                view[Query(MEMBERS)] = await self._read_members()
        except Forbidden as error:
            raise ReadForbidden(error.message()) from error
        for query, rows in view.items():
            if self._nursery is None or query in self._watches:
                continue
            # Member events need wider grants, and `publish_topics` can hide them.
            if query.function == MEMBERS or len(self._watches) >= WATCHES_MAX:
                self._polled[query] = rows
            else:
                self._polled.pop(query, None)
                self._watches[query] = scope = trio.CancelScope()
                self._nursery.start_soon(self._watch, query, revision + 1, scope)
        return view

    def follow_only(self, queries: Collection[Query]) -> None:
        """Stop watching or polling all other queries."""
        for query in self._watches.keys() - queries:
            self._watches.pop(query).cancel()
        for query in self._polled.keys() - queries:
            del self._polled[query]

    async def _read_keys(self, queries: list[Query]) -> tuple[View, int]:
        """Return the rows, and a revision that is not newer than they are.

        Requests that are sent together are usually served at one revision. If they are not, a
        transaction repeats them, which costs an entry in the Raft log.
        """
        # The arguments of `range`: [start, end, limit, after, keys_only, level].
        ranges = [[*_bounds(query), None, None, False, LINEARIZABLE] for query in queries]
        pages = await self._client._request_all("range", ranges)
        revisions = {revision for _, _, revision in pages}
        keys_max = self._limits.rendered_keys_max
        bytes_max = self._limits.rendered_bytes_max
        if len(revisions) > 1 or any(more for _, more, _ in pages):
            try:
                reads = [["range", *_bounds(query)] for query in queries]
                _, pages = await self._client.request("txn", [[], reads, []])
            except Rejected as error:
                raise RenderError(f"the keys cannot be read at one revision: {error}") from error
        view = {query: _rows(page) for query, page in zip(queries, pages, strict=True)}
        sizes = [len(value) for rows in view.values() for _, value in rows]
        is_incomplete = any(more for _, more, *_ in pages)
        if is_incomplete or len(sizes) > keys_max or sum(sizes) > bytes_max:
            raise TooMuchData(queries, keys_max, bytes_max)
        return view, min(revisions)

    async def _read_members(self) -> Rows:
        return sorted((each.name, each.address.encode()) for each in await self._client.members())

    async def _watch(self, query: Query, revision: int, scope: trio.CancelScope) -> None:
        with scope:
            try:
                async with self._client.watch(query.argument, revision) as events:
                    async for event in events:
                        if query.function == PREFIX or event.key == query.argument:
                            self.changed.set()
            except TremulaError:
                # After compaction, for example. The next read opens a new watch or shows the error.
                await trio.sleep(POLL_S / 4)
                del self._watches[query]
                self.changed.set()

    async def _poll(self) -> None:
        while True:
            await trio.sleep(POLL_S)
            known = dict(self._polled)
            try:
                if known and await self.read(known) != known:
                    self.changed.set()
            except RenderError, TremulaError:
                self.changed.set()  # the render reports the error


def _bounds(query: Query) -> tuple[str, str | None]:
    return prefix_range(query.argument) if query.function == PREFIX else (query.argument, None)


def _rows(page: list[Any]) -> Rows:
    rows, *_ = page
    return [(key, value) for key, value, *_ in rows]
