"""How recent calls have ended, for the dashboard and the CLI.

The row of a call is deleted some seconds after its end, which is too soon for a person. So each
node keeps a summary of the rows that it deletes. That is in memory, and no operation depends on it.
"""

from collections import OrderedDict
from typing import Any, Final, NamedTuple

import apsw

from tremula.limits.events import (
    CALL_TEXT_BYTES_MAX,
    PAST_CALL_HANDLERS_MAX,
    PAST_CALLS_MAX,
    PAST_CALLS_TOTAL_MAX,
)

_COLUMNS: Final = f"status, length(payload), substr(payload, 1, {CALL_TEXT_BYTES_MAX}), caller"


class CallSummary(NamedTuple):
    """The outcome of a call."""

    status: str
    size_bytes: int  # of its result, refusal or error
    start: bytes | None  # the first of those bytes, or None after an erasure
    caller: str | None = None


class CallSummaries:
    """The newest outcomes of each handler. Any thread may call `find`."""

    def __init__(self) -> None:
        self._by_handler: OrderedDict[str, OrderedDict[int, CallSummary]] = OrderedDict()
        self._erased_to = 0
        self._has_texts = False

    def keep_oldest(self, connection: apsw.Connection, count: int) -> None:
        """Remember the `count` outcomes that are next to be deleted."""
        rows: Any = connection.execute(
            f"SELECT handler, id, {_COLUMNS} FROM calls WHERE status NOT NULL"
            " ORDER BY due_ms, id LIMIT ?",
            (count,),
        )
        for handler, call_id, *row in rows:
            if handler not in self._by_handler:
                self._by_handler[handler] = OrderedDict()
            self._by_handler.move_to_end(handler)
            self._by_handler[handler][call_id] = self._summary(call_id, *row)
            self._has_texts |= call_id > self._erased_to
        self._trim()

    def _trim(self) -> None:
        while len(self._by_handler) > PAST_CALL_HANDLERS_MAX:
            self._by_handler.popitem(last=False)
        for kept in self._by_handler.values():
            share = min(PAST_CALLS_MAX, PAST_CALLS_TOTAL_MAX // len(self._by_handler))
            while len(kept) > share:
                kept.popitem(last=False)

    def find(self, connection: apsw.Connection, handler: str, call_id: int) -> CallSummary | None:
        """Return None if there is no such call, if it still waits, or if it was forgotten."""
        query = f"SELECT {_COLUMNS} FROM calls WHERE id = ? AND handler = ? AND status NOT NULL"
        row = connection.execute(query, (call_id, handler)).get
        if row is not None:
            return self._summary(call_id, *row)
        kept = self._by_handler.get(handler)
        return None if kept is None else kept.get(call_id)

    def note_erasure(self, revision: int) -> None:
        """Drop the texts of all calls up to `revision`, which may quote an erased value."""
        self._erased_to = revision
        if not self._has_texts:  # an erasure has many steps
            return
        self._has_texts = False
        for kept in self._by_handler.values():
            for call_id, summary in list(kept.items()):
                kept[call_id] = CallSummary(
                    summary.status, summary.size_bytes, None, summary.caller
                )

    def _summary(
        self, call_id: int, status: str, size: int, start: bytes | None, caller: str | None
    ) -> CallSummary:
        if call_id <= self._erased_to:
            return CallSummary(status, size, None, caller)
        return CallSummary(status, size, start or b"", caller)  # substr of an empty blob is NULL
