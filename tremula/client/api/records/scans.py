"""Read a range page by page, and report if the pages do not fit together.

The cluster keeps no old versions to read a snapshot from. A key that exists throughout is still
read exactly once. But data that moves to another key can be missed or read twice. So a scan logs a
warning if it meets a key that was written after its first page, or finds at the end that a key
was created behind it.
"""

from contextlib import suppress
from typing import Final, Unpack

from tremula.client.api.requesting import Requesting, TimeoutOptions
from tremula.client.api.results import Page, entry_from_wire
from tremula.client.connection.connector import log
from tremula.errors import TremulaError
from tremula.protocol import LINEARIZABLE

_CHANGED: Final = (
    'the keys from "%s" changed during a scan, so it is not a snapshot: what moved to another key '
    "or indexed value may be missing or repeated"
)


class Scan:
    """One pass over a range."""

    def __init__(
        self,
        client: Requesting,
        bounds: tuple[str, str],
        *,
        is_checked: bool = True,
        level: str = LINEARIZABLE,
        **wait: Unpack[TimeoutOptions],
    ) -> None:
        self._client = client
        self._bounds = bounds
        self._is_checked = is_checked
        self._level = level
        self._wait = wait
        self._last: Page | None = None
        self._began_at = 0  # the revision of the first page

    async def next_page(self, limit: int | None = None, *, keys_only: bool = False) -> Page | None:
        """Return the next page, or None after the last."""
        if self._last is None:
            self._last = await self._read(None, limit, keys_only=keys_only)
            self._began_at = self._last.revision
            return self._last
        if not self._last.more:
            return None
        page = self._last = await self._read(self._last.entries[-1].key, limit, keys_only=keys_only)
        if any(entry.mod_revision > self._began_at for entry in page.entries):
            self.report_change()
        if self._is_checked and not page.more and page.revision != self._began_at:
            with suppress(TremulaError):  # the scan itself has succeeded
                await self._check_for_new_keys(self._began_at, page.revision)
        return page

    def report_change(self) -> None:
        """Warn, once for each scan."""
        if self._is_checked:
            self._is_checked = False
            log.warning(_CHANGED, self._bounds[0])

    async def _check_for_new_keys(self, began_at: int, ended_at: int) -> None:
        """Find keys that were created in the part that the scan had already passed."""
        page = await self._read(None, None, keys_only=True)
        while not any(began_at < entry.create_revision <= ended_at for entry in page.entries):
            if not page.more:
                return
            page = await self._read(page.entries[-1].key, None, keys_only=True)
        self.report_change()

    async def _read(self, after: str | None, limit: int | None, *, keys_only: bool) -> Page:
        arguments = [*self._bounds, limit, after, keys_only, self._level]
        rows, more, revision = await self._client.request("range", arguments, **self._wait)
        return Page([entry_from_wire(row) for row in rows], more, revision)
