"""Describe how calls have ended, in a handler's history, an explanation and a key's story.

An attempt that is `done` has only run without a fault. Its call may have been declined, or may
have expired before the attempt could commit.
"""

from __future__ import annotations

import json
from codecs import getincrementaldecoder
from typing import Any

import apsw

from cluster.core.access.event_permissions import needs_for_pattern
from cluster.core.access.rules import Grants
from cluster.core.machine.access.grants import ALL_TOPICS, Need, first_missing
from hooks.attempts.history import DONE
from pubsub.group_state.call_summaries import CallSummaries, CallSummary
from pubsub.lookup import EventLookup
from tremula.events import calls
from tremula.events.event import ERASED_TEXT

Row = dict[str, Any]


class CallOutcomes:
    """The outcomes as one reader may see them."""

    def __init__(
        self, state: apsw.Connection, summaries: CallSummaries, grants: Grants | None
    ) -> None:
        self._state = state
        self._summaries = summaries
        self._grants = grants
        self._lookup = EventLookup()

    def add_to(self, row: Row, handler: str, revision: int) -> None:
        """Add the field `call`, if an event is a call to this handler with a known outcome."""
        summary = self._summaries.find(self._state, handler, revision)
        if summary is not None:
            text = text_of(summary) if self._may_read(revision) else None
            row["call"] = {"status": summary.status, "text": text}

    def add_to_attempts(self, attempts: list[Row], handler: str) -> None:
        for attempt in attempts:
            if attempt["outcome"] == DONE:
                self.add_to(attempt, handler, attempt["revision"])

    def _may_read(self, call_id: int) -> bool:
        if self._covers(ALL_TOPICS):
            return True
        event = self._lookup.event_at(self._state, call_id)
        return event is not None and self._covers(event.data[1])

    def _covers(self, topic: str) -> bool:
        """A result may quote its payload, and anything that the hook reveals to its callers."""
        needs = [Need("topics.call", topic), *needs_for_pattern(topic)]
        return self._grants is None or first_missing(self._grants, needs) is None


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
