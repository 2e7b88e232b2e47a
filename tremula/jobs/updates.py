"""The updates that a job's follower gets, and the protocol that derives them from its events.

docs/reference/live-output.md specifies the protocol. This module does no I/O.
"""

import json
from typing import Any, Final, Literal, NamedTuple

from tremula.events.output import COUNTED, DROP, ENDS, STATUS, WRITE, OutputData
from tremula.values import zoned_json


class Update(NamedTuple):
    """One change of a followed job or run."""

    kind: Literal["text", "value", "drop", "gap", "status", "end"]
    """A "drop" withdraws the output of one epoch, and a "gap" all output so far."""
    value: Any = None  # the text, the value, the status, or the job's final state
    epoch: int | None = None  # identifies the start that has written, or whose output is dropped
    step: str | None = None  # the name of that start's step, unless the job itself has written


GAP: Final = Update("gap")


class Transcript:
    """The state of a job after some updates. After its end, only committed output is left."""

    def __init__(self) -> None:
        self.status: Any = None  # what the run has last passed to `set_status`
        self.state: str | None = None  # "completed", "dead" or "cancelled", once it has ended
        self.has_gap: bool = False  # whether the beginning of the output may be missing
        self._epochs: dict[int | None, list[Update]] = {}

    def add(self, update: Update) -> None:
        """Apply the next update."""
        if update.kind in ("text", "value"):
            self._epochs.setdefault(update.epoch, []).append(update)
        elif update.kind == "drop":
            self._epochs.pop(update.epoch, None)
        elif update.kind == "gap":
            self._epochs.clear()  # a drop may be among the missing events
            self.has_gap = True
        elif update.kind == "status":
            self.status = update.value
        elif update.kind == "end":
            self.state = update.value

    def text(self, step: str | None = None) -> str:
        """Return the text of one step, or else that of all starts, one after another."""
        return "".join(self._written("text", step))

    def values(self, step: str | None = None) -> list[Any]:
        """Like `text`, for the other values."""
        return self._written("value", step)

    def _written(self, kind: str, step: str | None) -> list[Any]:
        updates = (update for epoch in self._epochs.values() for update in epoch)
        return [each.value for each in updates if each.kind == kind and step in (None, each.step)]


class UpdateReader:
    """Converts the events of one job to updates."""

    def __init__(self) -> None:
        self.ends_after = 0  # from `job.follow`
        self._offset = 0
        self._status: str | None = None

    def read(self, revision: int, event: OutputData) -> list[Update]:
        """Return the updates for the next event."""
        updates = [] if event.offset == self._offset else [GAP]
        self._offset = event.offset + (event.type in COUNTED)
        if event.type in ENDS and revision > self.ends_after:
            return [*updates, Update("end", event.type)]
        try:
            return updates + self._decode(event)
        except ValueError, RecursionError:  # its data was erased or redacted
            return [GAP]

    def _decode(self, event: OutputData) -> list[Update]:
        if event.type == WRITE:
            items = json.loads(event.data or "")
            if not isinstance(items, list):
                raise ValueError("expected an array")
            return [
                Update("text" if isinstance(item, str) else "value", item, event.epoch, event.step)
                for item in items
            ]
        if event.type == DROP:
            return [Update("drop", None, event.epoch, event.step)]
        if event.type == STATUS and event.data != self._status:
            status = None if event.data is None else zoned_json.loads(event.data)
            self._status = event.data
            return [Update("status", status)]
        return []
