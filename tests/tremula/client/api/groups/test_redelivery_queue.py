"""A member of a partitioned group redelivers nacked events in order per key."""

from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tremula.client.api.groups.delivery import Delivery, DeliveryOwner
from tremula.client.api.groups.redelivery_queue import RedeliveryQueue
from tremula.events.event import Event

KEYS = ("a", "b")


def test_a_nacked_batch_is_redelivered_in_order() -> None:
    """The order of the nacks does not matter, and later events wait."""
    parked = RedeliveryQueue()
    for revision in (3, 1, 2):
        parked.add(_delivery(revision), 1.0)
    follower = _delivery(4, attempt=1)

    assert parked.hold_if_blocked(follower)
    assert parked.due(0.5) == []
    again = parked.due(1.0)
    assert [each.revision for each in again] == [1, 2, 3]
    assert [list(parked.settled(each)) for each in again] == [[], [], [follower]]
    assert not parked.keys


def test_an_earlier_events_longer_backoff_delays_a_later_event() -> None:
    """While a key's first event is in backoff, its later events wait. Other keys continue."""
    parked = RedeliveryQueue()
    parked.add(_delivery(1), 5.0)
    parked.add(_delivery(2), 1.0)
    parked.add(_delivery(3, "b"), 1.0)

    assert [each.revision for each in parked.due(1.0)] == [3]
    assert [each.revision for each in parked.due(5.0)] == [1, 2]


def test_a_due_event_waits_for_an_earlier_one_that_is_nacked_again() -> None:
    """It was not delivered yet, so it can still be held back."""
    parked = RedeliveryQueue()
    first, second = _delivery(1), _delivery(2)
    parked.add(first, 0.0)
    parked.add(second, 0.0)
    assert parked.due(0.0) == [first, second]

    parked.add(_delivery(1, attempt=3), 2.0)

    assert parked.hold_if_blocked(second)
    assert [each.revision for each in parked.due(2.0)] == [1, 2]


def test_a_later_event_does_not_overtake_redelivered_ones() -> None:
    """Its backoff ends while a redelivered earlier event is still unsettled."""
    parked = RedeliveryQueue()
    parked.add(_delivery(1), 0.0)
    parked.add(_delivery(2), 1.0)
    (first,) = parked.due(0.0)
    assert parked.due(1.0) == []

    assert not parked.settled(first)

    assert parked.next_at <= 1.0
    assert [each.revision for each in parked.due(1.0)] == [2]


def test_dropping_a_partition_empties_the_queue() -> None:
    """Both the events in backoff and those queued behind them are dropped."""
    parked = RedeliveryQueue()
    parked.add(_delivery(1), 1.0)
    parked.hold_if_blocked(_delivery(2, attempt=1))

    assert [each.revision for each in parked.drop(0)] == [1, 2]
    assert not parked.keys
    assert parked.due(9.0) == []


@pytest.mark.slow
@given(st.data())
def test_a_key_stays_in_order(data: st.DataObject) -> None:
    """A consumer takes events, settles some and nacks the rest.

    In every round each key is in order without gaps, and in the end every event is settled.
    """
    parked = RedeliveryQueue()
    stream = [_delivery(n, data.draw(st.sampled_from(KEYS)), attempt=1) for n in range(1, 13)]
    ready, now = list(stream), 0.0
    done: list[Delivery] = []
    for _ in range(200):
        if not ready and not parked.keys:
            break
        in_flight: list[Delivery] = []
        while ready and len(in_flight) < data.draw(st.integers(1, 5)):
            delivery = ready.pop(0)
            if not (parked and parked.hold_if_blocked(delivery)):
                in_flight.append(delivery)
        for key in KEYS:
            revisions = [each.revision for each in in_flight if each.event.key == key]
            settled = [each.revision for each in done if each.event.key == key]
            open_ones = [
                each.revision
                for each in stream
                if each.event.key == key and each.revision not in settled
            ]
            assert revisions == open_ones[: len(revisions)]
        bad = {key for key in KEYS if data.draw(st.booleans())} if now < 30 else set()
        for delivery in in_flight:
            if delivery.event.key in bad:
                parked.add(delivery.again(), now + data.draw(st.integers(0, 3)))
            else:
                done.append(delivery)
                ready = list(parked.settled(delivery)) + ready
        now += 1.0
        ready = parked.due(now) + ready
        if parked.keys and not ready:
            now = max(now, parked.next_at)
            ready = parked.due(now)
    assert sorted(each.revision for each in done) == list(range(1, 13))


def _delivery(revision: int, key: str = "a", *, attempt: int = 2) -> Delivery:
    data: Any = (b"", None, None)
    event = Event(revision, "t", key, data, None, None, None, 0, None, 0, 0, 0, 0)
    return Delivery(event, attempt, 0, 1, cast("DeliveryOwner", None), None)
