"""The tables of redaction are complete, and hide errors that the two tenants do not produce."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.access.event_permissions import QUOTES, reading
from cluster.access.grants import Grant
from cluster.access.redaction import EFFECTS_CHECKED_BYTES_MAX, redact, redact_events
from cluster.requests import REQUESTS
from hooks.events.catalogue import CATALOGUE
from hooks.webhooks.failure_state import FAILED_FOR_LONG
from pubsub.events import Event
from tests.cluster.entries import Driver

OBSERVE = (Grant("observe"),)
DATA_FIELDS = {"key", "value", "payload", "data", "error", "about", "grant"}


@pytest.mark.parametrize("topic", CATALOGUE)
def test_an_event_type_with_data_is_protected(topic: str) -> None:
    """A new type with such a field must need a grant for the data, or be listed in `QUOTES`."""
    is_setting = topic == "hooks.system.settings_changed"
    if DATA_FIELDS.intersection(CATALOGUE[topic].fields) and not is_setting:
        assert len(reading(topic)) > 1
    assert QUOTES.keys() <= CATALOGUE.keys()


@pytest.mark.parametrize(("reason", "is_shown"), [("moving", True), (f"{FAILED_FOR_LONG}x", False)])
def test_only_an_automatic_reason_for_disabling_is_hidden(reason: str, is_shown: bool) -> None:
    """It quotes the last error."""
    rows: list[dict[str, Any]] = [{"disabled_reason": reason}]
    assert (
        redact(REQUESTS["hooks.list"], [], rows, OBSERVE, Driver().connection) == rows
    ) == is_shown
    event = Event(
        1, "hooks.hook.disabled", None, ("h", reason), None, None, None, 0, None, 0, 0, 0, 0
    )
    assert (redact_events([event], OBSERVE) == [event]) == is_shown


def test_the_doctor_names_a_failing_handler_without_its_error() -> None:
    """`cluster hook history` has the error, for callers who may read the log."""
    finding = {"check": "handlers", "detail": "h: event 7 has failed 6 times: KeyError: 'secret'"}
    (shown,) = redact(REQUESTS["doctor.node"], [], [finding], OBSERVE, Driver().connection)
    assert shown["detail"] == "h: event 7 has failed 6 times"


def test_a_redacted_page_of_large_schedules_ends_early() -> None:
    """It always has its first schedule, so that paging makes progress."""
    effects = [["put", ["k", bytes(EFFECTS_CHECKED_BYTES_MAX)]]]
    page = [{"definition": {"effects": effects}, "error": None}] * 2
    (shown,) = redact(REQUESTS["schedule.list"], [], page, OBSERVE, Driver().connection)
    assert shown["definition"]["effects"] == [["put", ["k", b"[redacted]"]]]
