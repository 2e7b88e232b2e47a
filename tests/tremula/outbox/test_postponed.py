"""Which rows wait behind a postponed row."""

import pytest

from tremula import Effect, delete, publish, put, signal_workflow, start_workflow, submit
from tremula.outbox.postponed import PostponedRows
from tremula.outbox.rows import decode, encode


def waiting(refused: Effect, *later: Effect) -> list[bool]:
    postponed, operations = PostponedRows(), [decode(encode(each)) for each in (refused, *later)]
    postponed.add(0, operations[0], "full", is_suspect=False)
    return [bool(postponed.hold(*row)) for row in enumerate(operations)][1:]


def test_a_delete_does_not_overtake_a_put() -> None:
    """Other prefixes continue."""
    assert waiting(put("a/1", ""), delete("a/1"), put("b/1", "")) == [True, False]


def test_a_signal_does_not_overtake_the_start_of_its_run() -> None:
    """The start itself only waits behind another job."""
    signals = [signal_workflow("q/order", run, "paid") for run in "12"]
    start = start_workflow("q/order", id="1")
    assert waiting(submit("q", "send"), start, *signals) == [True, True, False]


def test_keys_stay_in_order_beyond_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only rows without a key continue."""
    monkeypatch.setattr("tremula.outbox.postponed.OUTBOX_POSTPONED_KEYS_MAX", 1)
    later = [publish("b", "", key=key) for key in ("1", "2", None)]
    assert waiting(publish("a", "", key="1"), *later) == [True, True, False]
