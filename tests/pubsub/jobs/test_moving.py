"""Jobs that are given to another queue: they stay the same jobs."""

from __future__ import annotations

from typing import Any

import pytest

from pubsub import groups
from pubsub.jobs import listing
from pubsub.rejection import Rejection
from tests.pubsub.jobs.test_jobs import WORKER, Queue

OTHER = "job.urgent"


@pytest.fixture
def queue() -> Queue:
    """The queue "mail", and an empty one, "urgent", with the same worker."""
    made = Queue(backoff_ms=[1_000])
    assert made.driver.do("queue.define", "urgent") is True
    made.driver.do("group.join", OTHER, WORKER, 3_600_000)
    return made


def _move(queue: Queue, *identities: int, back: bool = False) -> Any:
    names = ("urgent", "mail") if back else ("mail", "urgent")
    return queue.driver.do("job.move", names[0], list(identities), names[1])


def _claim(queue: Queue, count: int = 10) -> list[int]:
    """From the other queue; all are completed."""
    token, _, leased = queue.driver.do("group.fetch", OTHER, WORKER, count, 1 << 20)
    for identity, _ in leased:
        items = [[identity, token, "ack", None]]
        assert queue.driver.do("group.settle", OTHER, WORKER, items, []) == []
    return [identity for identity, _ in leased]


def _show(queue: Queue, identity: int, name: str = "mail") -> dict[str, Any]:
    found = listing.show(queue.driver.machine.connection, name, identity)
    assert isinstance(found, dict), found
    return found


def _counts(queue: Queue, name: str) -> tuple[int, int, int]:
    found = queue.driver.machine.connection.execute(
        "SELECT jobs, bytes, dead_held FROM job_queues JOIN consumer_groups ON id = group_id"
        " WHERE name = ?",
        (name,),
    ).get
    return tuple(found)


def test_all_of_a_job_goes_with_it(queue: Queue) -> None:
    """Payload, options and attempts; who asks by the old queue finds it, also for its end."""
    identity = queue.submit(
        b"all", priority="high", key="k", tags=["t"], tenant="ann", unique_key="u", max_attempts=7
    )
    queue.claim()
    queue.say(identity, "nack", [None, "no luck"])
    before = _show(queue, identity)
    assert _move(queue, identity) == 1
    after = _show(queue, identity)
    assert after == {**before, "queue": "urgent"} == _show(queue, identity, "urgent")
    assert _counts(queue, "job.mail") == (0, 0, 0)
    event = queue.driver.events()[-1]
    assert (event.topic, event.key) == ("hooks.job.moved", str(identity))
    assert event.data == ("urgent", identity, "send", "mail")
    queue.later(1_000)
    assert (queue.claim(), _claim(queue)) == ([], [identity])
    end = listing.end_of(queue.driver.machine.connection, "mail", identity)
    assert isinstance(end, dict)
    assert end["state"] == "completed"


def test_what_runs_or_is_over_stays(queue: Queue) -> None:
    """The others go, each with its state; a dead one stays dead, and can be given back there."""
    done, running, dead, ready = [queue.submit() for _ in range(4)]
    later = queue.submit(delay_ms=60_000)
    queue.run()
    assert queue.claim(2) == [running, dead]
    queue.say(dead, "dead", "never")
    assert _move(queue, done, running, dead, ready, later, 999) == 3
    states = [_show(queue, each)["state"] for each in (done, running, dead, ready, later)]
    assert states == ["completed", "running", "dead", "ready", "scheduled"]
    assert _counts(queue, "job.mail")[::2] == (2, 0)
    assert _counts(queue, OTHER)[::2] == (3, 1)
    letters = groups.dead_letters(queue.driver.machine.connection, OTHER)
    assert not isinstance(letters, Rejection)
    assert [letter["revision"] for letter in letters] == [dead]
    assert queue.driver.do("job.retry", "mail", [dead]) == 1  # by where it was
    assert _claim(queue) == [dead, ready]
    assert queue.say(running, "ack") == []


def test_jobs_of_a_key_keep_their_order(queue: Queue) -> None:
    """Also behind one that failed and waits; the next one of the old queue is free."""
    first, second, third = [queue.submit(key="k") for _ in range(3)]
    queue.claim()
    queue.say(first, "nack", [None, "no luck"])
    assert queue.claim() == []  # the second one is held
    assert _move(queue, second, first) == 2
    assert queue.run() == [third]
    assert _claim(queue) == []
    queue.later(1_000)
    assert _claim(queue) + _claim(queue) == [first, second]


def test_two_that_failed_meet(queue: Queue) -> None:
    """Each was the one of its key whose turn it was; neither holds up the other for ever."""
    ours, theirs = queue.submit(key="k"), queue.submit(key="k")
    assert _move(queue, theirs) == 1
    queue.claim()
    queue.say(ours, "nack", [None, "no luck"])
    token, _, _ = queue.driver.do("group.fetch", OTHER, WORKER, 1, 1 << 20)
    answers = [[theirs, token, "nack", [None, "no luck"]]]
    assert queue.driver.do("group.settle", OTHER, WORKER, answers, []) == []
    assert _move(queue, ours) == 1
    queue.later(10_000)
    assert sorted(_claim(queue) + _claim(queue)) == [ours, theirs]


def test_all_or_none(queue: Queue) -> None:
    """A unique key that is taken there refuses the whole; so does a queue that is not there."""
    plain, unique = queue.submit(), queue.submit(unique_key="u")
    queue.driver.do("job.submit", "urgent", "send", b"", None, None, {"unique_key": "u"})
    refused = _move(queue, plain, unique)
    assert isinstance(refused, Rejection)
    assert (refused.code, f"of job {unique}" in refused.detail) == ("job_exists", True)
    assert _show(queue, plain)["queue"] == "mail"
    assert _move(queue, plain) == 1
    for to, code in (("urgnt", "unknown_queue"), ("mail", "malformed"), (7, "malformed")):
        refused = queue.driver.do("job.move", "mail", [unique], to)
        assert (refused.code, _show(queue, unique)["queue"]) == (code, "mail")


def test_there_and_back(queue: Queue) -> None:
    """By both names it is found, and is in one of them."""
    identity = queue.submit()
    assert _move(queue, identity) == 1
    assert _move(queue, identity) == 0  # it is there
    assert _move(queue, identity, back=True) == 1
    assert _show(queue, identity, "urgent")["queue"] == "mail"
    assert queue.driver.do("job.cancel", "urgent", [identity]) == 1
    assert queue.driver.do("queue.remove", "urgent") == 0
    assert _show(queue, identity, "urgent")["state"] == "cancelled"
