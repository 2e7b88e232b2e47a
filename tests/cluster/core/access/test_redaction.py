"""Tests that the redaction tables are complete, and for errors that the two-tenant tests miss."""

from dataclasses import asdict
from typing import Any

import pytest

from cluster.core.access.event_permissions import all_quotes, needs_for_pattern
from cluster.core.access.redaction import REDACTED, redact, redact_events
from cluster.core.machine.access.grants import Grant
from cluster.core.system.findings import Finding, QuotingDetail
from cluster.features.schedules.permissions import EFFECTS_CHECKED_BYTES_MAX
from hooks.replicated.switches import FAILED_FOR_LONG
from tests.harness.entries import Driver
from tremula.events.catalogue import CATALOGUE
from tremula.events.event import Event
from tremula.requests import REQUESTS

OBSERVE = (Grant("observe"),)
DATA_FIELDS = {"key", "value", "payload", "data", "error", "about", "grant"}


@pytest.mark.parametrize("topic", CATALOGUE)
def test_an_event_type_with_data_is_protected(topic: str) -> None:
    """Every event type with a data field requires an additional grant or is listed in `quotes`."""
    is_setting = topic == "hooks.system.settings_changed"
    if DATA_FIELDS.intersection(CATALOGUE[topic].fields) and not is_setting:
        assert len(needs_for_pattern(topic)) > 1
    assert all_quotes().keys() <= CATALOGUE.keys()


@pytest.mark.parametrize(("reason", "is_shown"), [("moving", True), (f"{FAILED_FOR_LONG}x", False)])
def test_only_an_automatic_reason_for_disabling_is_hidden(reason: str, is_shown: bool) -> None:
    """An automatic reason for disabling a hook is redacted because it quotes the last error."""
    rows: list[dict[str, Any]] = [{"disabled_reason": reason}]
    assert (
        redact(REQUESTS["hooks.list"], [], rows, OBSERVE, Driver().connection) == rows
    ) == is_shown
    event = Event(
        1, "hooks.hook.disabled", None, ("h", reason), None, None, None, 0, None, 0, 0, 0, 0
    )
    assert (redact_events([event], OBSERVE) == [event]) == is_shown


def test_doctor_reports_a_failing_handler_without_its_error() -> None:
    """`doctor` omits a handler's error, which `cluster hook history` shows to callers who may read
    the log."""
    detail = QuotingDetail.of("h: event 7: failed 6 times", "KeyError: 'secret'")
    rows = [asdict(Finding("handlers", "warning", each)) for each in (detail, str(detail))]
    shown = redact(REQUESTS["doctor.node"], [], rows, OBSERVE, Driver().connection)
    assert [row["detail"] for row in shown] == ["h: event 7: failed 6 times", REDACTED]


def test_a_redacted_page_of_large_schedules_ends_early() -> None:
    """A redacted page of large schedules ends early but keeps the first, so paging advances."""
    effects = [["put", ["k", bytes(EFFECTS_CHECKED_BYTES_MAX)]]]
    page = [{"definition": {"effects": effects}, "error": None}] * 2
    (shown,) = redact(REQUESTS["schedule.list"], [], page, OBSERVE, Driver().connection)
    assert shown["definition"]["effects"] == [["put", ["k", b"[redacted]"]]]


@pytest.mark.parametrize("prefix", ["people/", "x"])
def test_an_audit_event_names_a_key_only_to_its_readers(prefix: str) -> None:
    """Other administrative changes keep their names."""
    driver = Driver()
    driver.do("erasure.start", "people/ann")
    driver.do("queue.define", "key:mail")
    events = redact_events(driver.log(), (Grant("keys.read", prefix),))
    name = REDACTED if prefix == "x" else "key:people/ann"
    assert [event.data[2] for event in events] == [name, "key:mail"]
