"""Join the pages of a list request, for the client's methods and the gateway's routes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from cluster.errors import Malformed
from cluster.requests import REQUESTS, Request
from pubsub.limits import READ_ROWS_MAX

Rows = list[dict[str, Any]]


async def join_pages(
    request: Callable[[str, list[Any]], Awaitable[Any]],
    name: str,
    after: str | None = None,
    limit: int | None = None,
    **filters: object,
) -> Rows:
    """Return the first `limit` rows after a name, by default all. `request` sends one request."""
    row = REQUESTS[name]
    found: Rows = []
    while not limit or len(found) < limit:
        size = min(limit - len(found), READ_ROWS_MAX) if limit else READ_ROWS_MAX
        given = {**filters, "after": after or "", "limit": size}
        try:
            page = await request(name, _arguments(row, given, len(row.argument_names)))
        except Malformed:  # an older node, which takes no arguments after the level
            if any(value for key, value in filters.items() if key != "level"):
                raise
            released = row.level_position + 1 if row.has_level else 0
            page = await request(name, _arguments(row, given, released))
            page = [each for each in page if each[row.paged_by] > (after or "")]
        found += page
        if not page or (len(page) != size and not row.ends_pages_early):
            break
        after = page[-1][row.paged_by]
    return found[: limit or None]


def _arguments(row: Request, given: dict[str, object], count: int) -> list[Any]:
    values = [given.get(name) for name in row.argument_names[:count]]
    while values and values[-1] is None:
        values.pop()
    return values
