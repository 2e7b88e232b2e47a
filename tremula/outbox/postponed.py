"""Decide which rows wait behind a row that the cluster has refused for a temporary reason."""

from typing import Any, Final

from tremula.limits.keys import OUTBOX_POSTPONED_KEYS_MAX
from tremula.requests import REQUESTS

_ANY_KEY: Final = "any key"


class PostponedRows:
    """Until the next round, a refused row holds its destination, and each waiting row its key.

    A refusal may concern only its row, as when a veto rule crashes on one payload. The next rounds
    skip such a suspect until the other rows of its destination have had their turn.
    """

    def __init__(self) -> None:
        self.reasons: dict[object, str] = {}  # by row id, destination or key
        self._suspects: dict[int, str] = {}  # the destination of each

    def add(self, row_id: int, operation: list[Any], reason: str, *, is_suspect: bool) -> None:
        destination = _scopes(operation)[0]
        self.reasons[row_id] = self.reasons[destination] = reason
        if is_suspect:
            self._suspects[row_id] = destination

    def hold(self, row_id: int, operation: list[Any]) -> str | None:
        """If a row must wait, hold its keys and return the reason."""
        destination, *keys = _scopes(operation)
        any_key = [_ANY_KEY] if keys else []
        for scope in (row_id, destination, *keys, *any_key):
            if reason := self.reasons.get(scope):
                is_full = len(self.reasons) >= OUTBOX_POSTPONED_KEYS_MAX
                self.reasons.update(dict.fromkeys(any_key if is_full else keys, reason))
                return reason
        return None

    def next_round(self) -> None:
        self._suspects = {row: to for row, to in self._suspects.items() if to in self.reasons}
        self.reasons = {row: self.reasons[row] for row in self._suspects}


def _scopes(operation: list[Any]) -> list[str]:
    """Return an effect's destination (a topic, queue, run or first segment of a key) and keys."""
    name, target = operation[:2]
    fields = dict(zip(REQUESTS[name].argument_names, operation[1:], strict=False))
    if type(options := fields.get("options")) is dict:
        fields |= options
    if name in ("put", "delete", "increment"):
        target = str(target).partition("/")[0]
    keys = filter(None, map(fields.get, ("key", "unique_key", "run")))
    destination = repr((name, target, fields.get("run"), fields.get("lease")))
    return [destination, *[repr((fields.get("queue"), key)) for key in keys]]
