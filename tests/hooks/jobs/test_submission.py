"""Submitting an event as a job, and recovering the event from the job for the handler."""

from typing import Any

import msgpack
import pytest

from hooks.attempts.job_submission import EVENT_TYPE, delivery_of
from hooks.configuration.handlers import parse_handler
from pubsub.group_state.job_tables import event_of
from tests.harness.entries import Driver
from tests.hooks.jobs.submissions import TABLE, submitted
from tests.hooks.workbench import write_event
from tremula.events.event import Event
from tremula.limits.keys import HEADERS_MAX, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX
from tremula.runtime.api.delivery import Delivery, to_delivery


def job(arguments: list[Any]) -> Event:
    """Submit a job, and return it as a worker would receive it."""
    driver = Driver()
    job_id, _ = driver.do(*("job.submit", *arguments))
    found = event_of(driver.machine.connection, f"job.{arguments[0]}", job_id)
    assert found is not None
    return found


def test_handler_settings_become_job_options() -> None:
    """The priority and timeout carry over, and `max_attempts` is `retry_count` plus one."""
    queue, name, _, content_type, headers, options = submitted(
        to_delivery(write_event(key="k")), job_priority="high", timeout_ms=30_000, retry_count=5
    )
    assert (queue, name, content_type, headers) == ("hooks", "notify", EVENT_TYPE, None)
    assert options == {
        "priority": "high", "timeout_ms": 30_000, "max_attempts": 6, "key": "notify:k",
    }  # fmt: skip


@pytest.mark.parametrize(
    "delivery",
    [
        to_delivery(write_event(key="k", value=b"\xff")),
        to_delivery(write_event(key="k", value=b"{}"))._replace(triggered=True, fact=9, redrives=2),
    ],
    ids=["plain", "redelivered"],
)
def test_handler_gets_the_original_delivery(delivery: Delivery) -> None:
    """A job contains the complete delivery, so it does not depend on what the log still retains."""
    assert delivery_of(job(submitted(delivery, coalesced=3))) == (delivery, 3)


def test_the_largest_event_becomes_a_job() -> None:
    """An event with the largest allowed payload, headers and key still fits into a job."""
    headers = {f"{number:0255}": "x" * 4096 for number in range(HEADERS_MAX)}
    data = (b"x" * PAYLOAD_BYTES_MAX, "text/plain", headers)
    event = write_event(key="k" * KEY_BYTES_MAX)._replace(topic="orders", data=data)
    found, _ = delivery_of(job(submitted(to_delivery(event))))
    assert found.event == event


def test_ordinary_job_payload_has_the_usual_limit() -> None:
    """Only a job with the event content type may exceed the usual payload limit."""
    refused = Driver().do("job.submit", "mail", "send", b"x" * (PAYLOAD_BYTES_MAX + 1))
    assert refused.code == "limit_exceeded"


MALFORMED = {
    "nothing": b"",
    "no msgpack": b"\xc1",
    "text": b"text",
    "too short": msgpack.packb([[["a"], False], 0]),
    "other types": msgpack.packb([[[1] * 13, False], 0]),
}


@pytest.mark.parametrize("payload", MALFORMED.values(), ids=MALFORMED)
def test_malformed_event_payload_is_rejected(payload: bytes) -> None:
    """A job's payload is external input, so a malformed event in it raises `ValueError`."""
    with pytest.raises(ValueError, match="not a cluster event"):
        delivery_of(job(["hooks", "notify", payload, EVENT_TYPE]))


def test_job_events_do_not_become_jobs() -> None:
    """A handler gets job events only in direct mode, since in job mode it would loop."""
    catch_all = {**TABLE, "pattern": "hooks.>"}
    for mode, gets_them in (("job", False), ("direct", True)):
        handler, _ = parse_handler({**catch_all, "execution_mode": mode})
        assert handler is not None
        assert handler.matches("hooks.job.completed") is gets_them
        assert handler.matches("hooks.kv.write_committed")
