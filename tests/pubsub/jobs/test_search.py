"""Finding and counting jobs by payload and time, across queues."""

import json
from typing import Any

import pytest

from pubsub.jobs import listing
from tests.pubsub.jobs.mail_queue import Queue
from tremula.values.rejection import Rejection


def found(queue: Queue, after: int = 0, **filters: Any) -> Any:
    rows = listing.listing(queue.driver.connection, None, filters, after)
    return rows if isinstance(rows, Rejection) else [row["id"] for row in rows]


@pytest.mark.parametrize("size", [8, 255, 256, 65_535, 65_536, 200_001])
@pytest.mark.parametrize("filler", [b" ", b"\0", b"\xff"])
def test_text_matches_the_whole_payload_and_nothing_around_it(size: int, filler: bytes) -> None:
    """The sizes cover each of msgpack's length fields."""
    queue = Queue()
    queue.submit(b"")
    payload = b"Head" + filler * (size - 8) + b"Foot"
    job_id, _ = queue.driver.do("job.submit", "mail", "send", payload, "a/type", {"h": "other"})
    assert found(queue, text="hEAD") == found(queue, text="foot") == [job_id]
    for outside in ("a/type", "other", f"{chr(size % 128)}Head", "H_ad", "%"):
        assert found(queue, text=outside) == []
    assert found(queue, search="head") == []


@pytest.mark.slow
def test_a_long_text_is_found_in_linear_time() -> None:
    """With SQLite's `instr`, these payloads would take longer than a test may."""
    queue = Queue()
    text = "A" * 450_000 + "ü"
    for _ in range(40):
        queue.submit(b"a" * 900_000)
    job_id = queue.submit(b"\xff" + text.lower().encode())
    assert found(queue, text=text) == [job_id]
    assert found(queue, search=text) == found(queue, error=text) == []


def test_text_matches_json_with_and_without_escapes() -> None:
    """Encoders differ in how they write the same string."""
    queue = Queue()
    job_ids = [queue.submit('"Müller"'.encode()), queue.submit(json.dumps("Müller").encode())]
    assert found(queue, text="müller") == job_ids


@pytest.mark.parametrize("text", ['Müller "Söhne"', '"order": 7'])
def test_text_matches_json_as_people_read_it(text: str) -> None:
    """They type no escapes, and copy fields from an indented view."""
    queue = Queue()
    job_id = queue.submit(r'{"to":"Müller \"Söhne\"","order":7}'.encode())
    assert found(queue, text=text) == [job_id]


def test_filters_and_pages_span_queues() -> None:
    """Both ends of a period are included."""
    queue = Queue()
    old = queue.submit(b"ann")
    queue.later(60_000)
    other, _ = queue.driver.do("job.submit", "reports", "build", b"ann")
    queue.later(60_000)
    new = queue.submit(b"bob")
    queue.run()
    assert found(queue, text="ann") == [old, other]
    assert found(queue, new, order="newest") == [other, old]
    assert found(queue, from_ms=queue.show(new)["submitted_ms"]) == [new]
    assert found(queue, to_ms=queue.show(old)["submitted_ms"]) == [old]
    assert found(queue, runs=True) == []
    assert found(queue, runs=False, name="build") == [other]
    assert listing.counts(queue.driver.connection, None, {"text": "ann"}) == [
        {"queue": "mail", "state": "completed", "jobs": 1},
        {"queue": "reports", "state": "ready", "jobs": 1},
    ]
    for name in ("from_ms", "runs", "text", "state", "txet"):
        assert found(queue, 0, **{name: -1}).code == "malformed"
