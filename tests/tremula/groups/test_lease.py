"""Client-side lease tracking: when a lease expires, and when settles are sent."""

from math import inf

import pytest

from tremula.groups.cursor import Verdict
from tremula.groups.lease import (
    LINGER_S,
    QUICK_S,
    SETTLE_BYTES_MAX,
    SETTLE_EVENTS,
    LeasedEvents,
    MemberLease,
    QueuedVerdict,
)

ACK = "ack"


def make_ack(revision: int, token: int = 7, waiter: str | None = None) -> QueuedVerdict[str]:
    """Build an ack."""
    return [revision, token, ACK, None], None, waiter


def test_a_lease_runs_from_its_request_time() -> None:
    """A lease runs from its request time, and a response that arrives out of order is ignored."""
    lease = MemberLease(10)
    lease.renew(5)
    lease.renew(3)
    assert lease.until == 15
    lease.end()
    assert lease.until == 0


def test_an_event_is_settled_once_and_under_its_own_lease() -> None:
    """An event can be settled only once, under its own lease, which frees its capacity."""
    events: LeasedEvents[str] = LeasedEvents(4, 30.0)
    first = events.take(7, 0.0, [1, 2, 3], 0.0)
    other = events.take(8, 0.0, [4], 0.0)
    assert (events.in_flight, events.should_fetch) == (4, False)
    assert events.holds(7, first, 29.9)
    assert not events.holds(7, first, 30.0)
    events.settle(first, make_ack(1), 0.0)
    for lease, wrong in ((first, make_ack(1)), (other, make_ack(2)), (first, make_ack(4, 8))):
        with pytest.raises(KeyError):
            events.settle(lease, wrong, 0.0)
    events.settle(first, make_ack(2), 0.0)
    assert (events.in_flight, events.should_fetch) == (2, True)
    events.drop_all()
    assert events.in_flight == 0
    with pytest.raises(KeyError):
        events.settle(first, make_ack(3), 0.0)
    assert [item[0] for item, _, _ in events.take_batch()] == [1, 2]


def test_settles_linger_unless_awaited() -> None:
    """Settles linger to form a batch, unless one is awaited, the batch is full or the member
    stops."""
    events: LeasedEvents[str] = LeasedEvents(1_000, 30.0)
    assert events.due_at(is_ending=True) == inf
    assert events.queue_verdict(make_ack(1), 5.0)
    assert not events.queue_verdict(make_ack(2), 5.01)
    assert (events.due_at(), events.due_at(is_ending=True)) == (5.0 + LINGER_S, 0.0)
    assert events.queue_verdict(make_ack(3, waiter="somebody"), 5.01)
    assert events.due_at() == 0.0
    assert len(events.take_batch()) == 3
    assert events.due_at() == inf
    news = [events.queue_verdict(make_ack(revision), 6.0) for revision in range(SETTLE_EVENTS)]
    assert (sum(news), news[0], news[-1], events.due_at()) == (2, True, True, 0.0)


def test_a_fast_member_gets_more_events_in_flight() -> None:
    """The in-flight limit grows up to its maximum for a fast member and resets for a slow one."""
    events: LeasedEvents[str] = LeasedEvents(4, 30.0, grows_to=12)
    fixed: LeasedEvents[str] = LeasedEvents(4, 30.0)
    assert (events.fetch_size(0.0), events.fetch_size(9.0)) == (4, 4), "nothing was handled yet"
    events.take(7, 0.0, [1, 2], 10.0)
    fixed.take(7, 0.0, [1, 2], 10.0)
    assert (events.fetch_size(10.0 + QUICK_S / 2), fixed.fetch_size(10.1)) == (6, 2)
    events.take(8, 0.0, [3], 20.0)
    assert events.fetch_size(20.1) == 9
    events.take(9, 0.0, [4], 30.0)
    assert events.fetch_size(31.0) == 2
    events.take(10, 0.0, [5], 40.0)
    assert events.fetch_size(41.0) == 1, "always at least one"


def test_pending_settles_are_sent_with_the_next_fetch() -> None:
    """Pending settles stop lingering when a fetch is about to be sent."""
    events: LeasedEvents[str] = LeasedEvents(4, 30.0)
    events.queue_verdict(make_ack(1), 5.0)
    assert events.due_at() > 5.0
    events.fetch_size(5.0)
    assert events.due_at() < 5.0


def test_an_extension_is_requested_at_half_the_lease() -> None:
    """An extension is requested once at half the lease, and again at half the extended lease."""
    events: LeasedEvents[str] = LeasedEvents(10, 30.0)
    lease = events.take(7, 0.0, [1, 2], 0.0)
    assert not events.extend(14.0)
    assert events.extend(15.0)
    assert not events.extend(16.0)
    assert [item for item, _, _ in events.take_batch()] == [
        [1, 7, "extend", None],
        [2, 7, "extend", None],
    ]
    events.on_extended(7, 16.0)
    assert lease.until == 46.0
    assert not events.extend(30.0)
    assert events.extend(31.0)


def test_a_settle_batch_is_bounded_and_has_no_duplicates() -> None:
    """A duplicate or overflowing item goes in the next batch, and an oversized item goes alone."""
    events: LeasedEvents[str] = LeasedEvents(10, 30.0)
    large = Verdict([["kv.put", ["k", b"v"]]], SETTLE_BYTES_MAX + 1)
    for outcome in (
        make_ack(1),
        make_ack(2),
        make_ack(1),
        ([3, 7, ACK, None], large, None),
        make_ack(4),
    ):
        events.queue_verdict(outcome, 0.0)
    batches = [[item[0] for item, _, _ in events.take_batch()] for _ in range(4)]
    assert batches == [[1, 2], [1], [3], [4]]


def test_plain_acks_are_sent_by_token() -> None:
    """One request takes whole leases up to its limit, and the rest stays due."""
    events: LeasedEvents[str] = LeasedEvents(1_000, 30.0)
    leases = {1: range(600), 2: range(600, 1_200), 3: range(1_200, 1_300)}
    for token, revisions in leases.items():
        lease = events.take(token, 0.0, revisions, 0.0)
        for revision in revisions:
            events.ack(lease, token, revision, float)

    assert events.take_acks() == [(1, [*leases[1]]), (3, [*leases[3]])]
    assert (events.in_flight, events.due_at()) == (0, 0.0)
    assert events.take_acks() == [(2, [*leases[2]])]
    assert not events.has_unsent


def test_plain_acks_keep_their_place_among_other_verdicts() -> None:
    """While other verdicts wait, acks go with them, and all keep their order."""
    events: LeasedEvents[str] = LeasedEvents(4, 30.0)
    lease = events.take(1, 0.0, [1, 2], 0.0)
    events.ack(lease, 1, 1, float)
    events.extend(16.0)
    events.ack(lease, 1, 2, float)

    assert events.take_acks() == []
    batches = [[(item[0], item[2]) for item, _, _ in events.take_batch()] for _ in range(2)]
    assert batches == [[(1, "ack"), (2, "extend")], [(2, "ack")]]
    assert not events.has_unsent
