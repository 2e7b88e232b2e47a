"""Describe how calls have ended, in a handler's history, an explanation and a key's story.

An attempt that is `done` has only run without a fault. Its call may have been declined, or may
have expired before the attempt could commit.
"""

import json
from codecs import getincrementaldecoder
from typing import Any

import apsw

from cluster.core.access.event_permissions import ALL_DATA
from cluster.core.machine.access.grants import ALL_TOPICS, Need, first_missing
from cluster.core.server.caller import Caller
from cluster.features.handlers.call_requests import is_own_call
from cluster.features.handlers.permissions import own_handlers
from hooks.attempts.history import UNKNOWN_CALL
from pubsub import log
from pubsub.group_state.call_summaries import CallSummaries, CallSummary
from tremula.events import calls
from tremula.events.event import ERASED_TEXT

Row = dict[str, Any]


class CallOutcomes:
    """The outcomes as one reader may see them.

    A result may quote anything that its hook can read. So it is shown only to its caller, and to a
    reader that may read all data and make every call.
    """

    def __init__(self, state: apsw.Connection, summaries: CallSummaries, reader: Caller) -> None:
        self._state = state
        self._summaries = summaries
        self._reader = reader
        grants = reader.authorizer.admitted.grants
        any_call = Need("topics.call", ALL_TOPICS)
        self._sees_statuses = grants is None or not first_missing(grants, ALL_DATA)
        self._sees_texts = grants is None or not first_missing(grants, [*ALL_DATA, any_call])
        self._own_handlers = [] if self._sees_statuses else own_handlers(grants or (), state)
        self._first_revision = log.first_revision(state)

    def describe(self, handler: str, call_id: int) -> Row:
        """Return the field `call` for a call to this handler."""
        summary = self._summaries.find(self._state, handler, call_id)
        if summary is None:
            return UNKNOWN_CALL
        if self._sees_texts or is_own_call(summary.caller, self._reader):
            is_retained = call_id >= self._first_revision
            return {"status": summary.status, "text": text_of(summary) if is_retained else None}
        if self._sees_statuses or handler in self._own_handlers:
            return {"status": summary.status, "text": None}
        return UNKNOWN_CALL

    def add_to(self, row: Row, call_id: int, *, is_done: bool) -> None:
        """Add the field `call` if it is known, or if the row alone would suggest a success."""
        call = self.describe(row["handler"], call_id)
        if is_done or call != UNKNOWN_CALL:
            row["call"] = call

    def add_to_attempts(self, attempts: list[Row], handler: str) -> None:
        for attempt in attempts:
            if "call" in attempt:
                attempt["call"] = self.describe(handler, attempt["revision"])


def text_of(summary: CallSummary) -> str:
    """Return the start of a result, of a refusal's reason and details, or of an error."""
    if summary.start is None:
        return ERASED_TEXT
    is_whole = len(summary.start) == summary.size_bytes
    try:
        text = getincrementaldecoder("utf-8")().decode(summary.start, final=is_whole)
    except UnicodeDecodeError:
        return f"({summary.size_bytes} bytes)"
    if not is_whole:
        text += "…"
    return _refusal_text(text) if summary.status == calls.DECLINED else text


def _refusal_text(text: str) -> str:
    """Convert the JSON `[reason, details]`, which may have been cut."""
    try:
        reason, end = json.JSONDecoder().raw_decode(text, 1)
        reason = str(reason).encode(errors="replace").decode()  # JSON allows lone surrogates
    except ValueError:
        return text.removeprefix('["')
    details = text[end:].removeprefix(",").removesuffix("]")
    return reason if details == "null" else f"{reason} {details}"
