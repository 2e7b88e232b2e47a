"""An event that becomes a job, and the event that the handler gets of it."""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from cluster.limits import HEADERS_MAX, KEY_BYTES_MAX, PAYLOAD_BYTES_MAX
from hooks.configuration.config import parse_handler
from hooks.delivery import Delivery, deliver
from hooks.execution.attempt import Attempt
from hooks.jobs.submission import EVENT_TYPE, delivery_of, submission
from pubsub.events import Event
from pubsub.jobs.tables import event_of
from tests.cluster.entries import Driver
from tests.hooks.workbench import CLUSTER_ID, write_event

TABLE = {
    "name": "notify", "pattern": ">", "type": "shell", "command": "x", "execution_mode": "job",
}  # fmt: skip


def submitted(delivery: Delivery, coalesced: int = 0, **keys: Any) -> list[Any]:
    """The arguments of `job.submit`."""
    handler, problems = parse_handler({**TABLE, **keys})
    assert handler is not None, problems
    attempt = Attempt(
        handler=handler,
        deliveries=(delivery,),
        number=1,
        token=1,
        cluster_id=CLUSTER_ID,
        coalesced=coalesced,
    )
    name, arguments = submission(attempt)
    assert name == "job.submit"
    return list(arguments)


def job(arguments: list[Any]) -> Event:
    """The job as its worker gets it from the cluster."""
    driver = Driver()
    identity, _ = driver.do(*("job.submit", *arguments))
    found = event_of(driver.machine.connection, f"job.{arguments[0]}", identity)
    assert found is not None
    return found


def test_the_keys_of_the_handler_are_the_options_of_the_job() -> None:
    """As the source document has them; `retry_count` counts what comes after the first attempt."""
    queue, name, _, content_type, headers, options = submitted(
        deliver(write_event(key="k")), job_priority="high", timeout_ms=30_000, retry_count=5
    )
    assert (queue, name, content_type, headers) == ("hooks", "notify", EVENT_TYPE, None)
    assert options == {
        "priority": "high", "timeout_ms": 30_000, "max_attempts": 6, "key": "notify:k",
    }  # fmt: skip


@pytest.mark.parametrize(
    "delivery",
    [
        deliver(write_event(key="k", value=b"\xff")),
        deliver(write_event(key="k", value=b"{}"))._replace(triggered=True, fact=9, redrives=2),
    ],
    ids=["plain", "handed out again"],
)
def test_the_handler_gets_the_event_as_it_was(delivery: Delivery) -> None:
    """With all that is known of it, whatever retention took from the log meanwhile."""
    assert delivery_of(job(submitted(delivery, coalesced=3))) == (delivery, 3)


def test_the_largest_event_becomes_a_job() -> None:
    """Its payload alone fills what somebody may submit."""
    headers = {f"{number:0255}": "x" * 4096 for number in range(HEADERS_MAX)}
    data = (b"x" * PAYLOAD_BYTES_MAX, "text/plain", headers)
    event = write_event(key="k" * KEY_BYTES_MAX)._replace(topic="orders", data=data)
    found, _ = delivery_of(job(submitted(deliver(event))))
    assert found.event == event


def test_somebody_elses_payload_has_the_usual_limit() -> None:
    """Only what says that it is an event may be larger."""
    refused = Driver().do("job.submit", "mail", "send", b"x" * (PAYLOAD_BYTES_MAX + 1))
    assert refused.code == "limit_exceeded"


MADE_UP = {
    "nothing": b"",
    "no msgpack": b"\xc1",
    "text": b"text",
    "too short": msgpack.packb([[["a"], False], 0]),
    "other types": msgpack.packb([[[1] * 13, False], 0]),
}


@pytest.mark.parametrize("payload", MADE_UP.values(), ids=MADE_UP)
def test_an_event_that_somebody_made_up_is_refused(payload: bytes) -> None:
    """As a failure of that job alone: it comes from outside."""
    with pytest.raises(ValueError, match="no event of the cluster"):
        delivery_of(job(["hooks", "notify", payload, EVENT_TYPE]))


def test_events_about_jobs_become_no_jobs() -> None:
    """A handler of everything would feed itself; in direct mode it gets them."""
    every = {**TABLE, "pattern": "hooks.>"}
    for mode, gets_them in (("job", False), ("direct", True)):
        handler, _ = parse_handler({**every, "execution_mode": mode})
        assert handler is not None
        assert handler.matches("hooks.job.completed") is gets_them
        assert handler.matches("hooks.kv.write_committed")
