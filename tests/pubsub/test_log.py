"""The ordered event log on disk and its tail in memory."""

from collections.abc import Sequence

import apsw
import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from pubsub import log
from tremula.events.event import Event

MANY = 1_000_000
BATCH_BYTES = 3
"""The maximum storage overhead of a batch of up to 65,535 events."""


def pack(size: int) -> bytes:
    packed: bytes = msgpack.packb(["t", "k", [b"x" * size, None, None], None])
    return packed


def make_log(batches: Sequence[Sequence[int]]) -> tuple[apsw.Connection, log.Tail]:
    """Build a log and its tail. Each item lists the payload sizes of one batch."""
    connection = apsw.Connection(":memory:")
    connection.execute(log.SCHEMA)
    tail = log.Tail()
    revision = 1
    for index, sizes in enumerate(batches, 1):
        packed = [pack(size) for size in sizes]
        log.append(connection, log.Batch.from_packed(revision, index, index * 10, packed))
        tail.append(log.Batch.from_packed(revision, index, index * 10, packed))
        revision += len(packed)
    return connection, tail


def revisions(found: list[Event] | None) -> list[int]:
    assert found is not None
    return [event.revision for event in found]


sizes_of_batches = st.lists(st.lists(st.integers(0, 60), min_size=1, max_size=20), max_size=8)


def check(
    found: list[Event],
    events: list[Event],
    events_max: int,
    bytes_max: int,
    batches: Sequence[Sequence[int]],
) -> None:
    """Check that `found` is the prefix of `events` that fits both limits, allowing for batch
    overhead."""
    most = fitting(events, events_max, bytes_max)
    least = fitting(events, events_max, bytes_max - BATCH_BYTES * len(batches))
    assert least <= len(found) <= most
    assert found == events[: len(found)]


def fitting(events: list[Event], events_max: int, bytes_max: int) -> int:
    """Return how many leading events fit both limits. The first one always fits."""
    left = bytes_max
    for count, event in enumerate(events):
        left -= event.size_bytes
        if count == events_max or (count and left < 0):
            return count
    return len(events)


@pytest.mark.slow
@example([[0], [0, 0]], 1, 3, 33)
@given(sizes_of_batches, st.integers(1, 100), st.integers(1, 40), st.integers(1, 500))
def test_reads_like_a_list(
    batches: list[list[int]], start: int, events_max: int, bytes_max: int
) -> None:
    """Disk and memory return the same events as a plain list under both bounds."""
    connection, tail = make_log(batches)
    all_events = log.read(connection, 1, MANY, MANY)
    assert revisions(all_events) == list(range(1, sum(map(len, batches)) + 1))

    from_disk = log.read(connection, start, events_max, bytes_max)

    check(from_disk, all_events[start - 1 :], events_max, bytes_max, batches)
    assert from_disk == log.read_events(tail, lambda: connection, start, events_max, bytes_max)


@pytest.mark.slow
@given(sizes_of_batches, st.integers(0, 100))
def test_finds_a_time_like_a_linear_search(batches: list[list[int]], wall_ms: int) -> None:
    """The first revision at or after a time is found by binary search, or the end of the log."""
    connection, _ = make_log(batches)
    events = log.read(connection, 1, MANY, MANY)
    later = [event.revision for event in events if event.wall_ms >= wall_ms]

    assert (later or [len(events) + 1])[0] == log.revision_at_or_after(connection, wall_ms)


def test_an_empty_log_reads_as_empty() -> None:
    """An empty log starts at revision 1, ends at 0 and reads as empty."""
    connection, tail = make_log([])

    assert (log.first_revision(connection), log.last_revision(connection)) == (1, 0)
    assert log.read_events(tail, lambda: connection, 1, 10, MANY) == []
    assert log.revision_at_or_after(connection, 5) == 1


def test_a_reader_past_the_end_gets_nothing() -> None:
    """A revision that does not exist yet reads as empty, from disk and from memory."""
    connection, tail = make_log([[0, 0], [0]])

    assert log.read(connection, 4, 10, MANY) == tail.read(4, 10, MANY) == []
    assert log.read(connection, 9, 10, MANY) == tail.read(9, 10, MANY) == []


@pytest.mark.slow
@example([[0], [0, 20, 60, 60, 60]], set(), 1, 6, 266, 0)
@example([[0] * 9, [0]], {1}, 1, 4, 500, 0)
@given(
    sizes_of_batches,
    st.sets(st.integers(1, 160)),
    st.integers(1, 100),
    st.integers(1, 40),
    st.integers(1, 500),
    st.integers(0, 100),
)
def test_reads_skip_deleted_events(
    batches: list[list[int]],
    gone: set[int],
    start: int,
    events_max: int,
    bytes_max: int,
    wall_ms: int,
) -> None:
    """Reads skip deleted events, respect both limits and keep the original revisions."""
    connection, _ = make_log(batches)
    all_events = log.read(connection, 1, MANY, MANY)
    last = len(all_events)
    left = [event for event in all_events if event.revision not in gone or event.revision == last]
    kept = {event.revision for event in left}
    for batch in list(log.batches(connection, 1)):
        places = log.event_locations(batch)
        log.remove_events(connection, batch, [place for place in places if place.revision in kept])

    found = log.read(connection, start, events_max, bytes_max)

    wanted = [event for event in left if event.revision >= start]
    check(found, wanted, events_max, bytes_max, batches)
    columns = log.columns(connection, start, events_max, MANY)
    indexed = [] if columns is None else columns.revisions
    assert indexed == [event.revision for event in wanted[:events_max]]
    reach = found[-1].revision if found else 0
    assert log.has_gap(found, start) == any(
        revision not in kept for revision in range(start, reach + 1)
    )
    assert last == log.last_revision(connection)
    later = [event.revision for event in left if event.wall_ms >= wall_ms]
    begin = log.revision_at_or_after(connection, wall_ms)
    assert [e.revision for e in log.read(connection, begin, MANY, MANY)] == later
    assert [log.event_at(connection, event.revision) for event in all_events] == [
        event if event.revision in kept else None for event in all_events
    ]


def test_places_match_the_decoded_events() -> None:
    """`log.places` gives retention each event's revision, topic and size without decoding it."""
    connection, _ = make_log([[3, 5], [7]])

    found = [place for batch in log.batches(connection, 2) for place in log.event_locations(batch)]

    events = log.read(connection, 1, 10, MANY)
    assert [(place.revision, place.topic, place.end - place.start) for place in found] == [
        (event.revision, event.topic, event.size_bytes) for event in events
    ]


def test_the_tail_drops_trimmed_batches() -> None:
    """The tail drops batches that start at or below a deleted revision, so they are read from
    disk."""
    tail = log.Tail()
    for first in (1, 3, 5):
        tail.append(log.Batch.from_packed(first, first, first, [pack(0), pack(0)]))

    tail.forget(3)

    assert tail.first_revision == 5
    assert tail.read(4, 10, MANY) is None
    tail.forget(9)
    assert tail.read(5, 10, MANY) is None
    tail.append(log.Batch.from_packed(7, 7, 7, [pack(0)]))
    assert revisions(tail.read(7, 10, MANY)) == [7]


def test_events_of_a_batch_share_its_entry() -> None:
    """Events of one entry carry its log index, its time and their ordinal within it."""
    connection, _ = make_log([[0], [0, 0, 0]])

    events = log.read(connection, 3, 10, MANY)

    assert [(event.log_index, event.ordinal, event.wall_ms) for event in events] == [
        (2, 1, 20),
        (2, 2, 20),
    ]


def test_revisions_are_never_stored_twice() -> None:
    """Storing a batch over another one is a broken invariant and raises."""
    connection, _ = make_log([[0, 0]])

    with pytest.raises(apsw.ConstraintError):
        log.append(connection, log.Batch.from_packed(1, 9, 90, [pack(0)]))


def test_the_tail_keeps_the_newest() -> None:
    """The tail drops its oldest batches at its limit and reports its first revision."""
    tail = log.Tail(events_max=4, bytes_max=MANY)
    for first in (1, 3, 5):
        tail.append(log.Batch.from_packed(first, first, first, [pack(0), pack(0)]))

    assert tail.first_revision == 3
    assert tail.read(2, 10, MANY) is None
    assert revisions(tail.read(3, 10, MANY)) == [3, 4, 5, 6]


def test_the_tail_is_bounded_in_bytes() -> None:
    """A batch larger than the byte limit is kept on its own, because readers will soon need it."""
    tail = log.Tail(events_max=100, bytes_max=300)
    tail.append(log.Batch.from_packed(1, 1, 1, [pack(10)]))
    tail.append(log.Batch.from_packed(2, 2, 2, [pack(1_000)]))

    assert tail.first_revision == 2
    assert revisions(tail.read(2, 10, 1)) == [2]


def test_a_gap_empties_the_tail() -> None:
    """After a jump in revisions, such as from an installed snapshot, the tail starts over."""
    tail = log.Tail()
    tail.append(log.Batch.from_packed(1, 1, 1, [pack(0)]))
    tail.append(log.Batch.from_packed(9, 9, 9, [pack(0)]))

    assert tail.first_revision == 9


def test_an_empty_tail_sends_readers_to_the_log() -> None:
    """A node that has just started serves its readers from disk."""
    connection, _ = make_log([[0, 0]])

    assert revisions(log.read_events(log.Tail(), lambda: connection, 1, 10, MANY)) == [1, 2]


def test_readers_share_a_stored_batch_until_it_is_rewritten() -> None:
    """A backlog is decoded once for all its readers, who still see what retention removes."""
    connection, tail = make_log([[1] * 200])
    tail.clear()

    def read(first: int) -> list[Event]:
        return log.read_events(tail, lambda: connection, first, 100, MANY)

    assert read(1)[50] is read(51)[0]
    (batch,) = log.batches(connection, 1)
    log.remove_events(connection, batch, log.event_locations(batch)[1::2])
    for first in (1, 2, 151, 200, 201):
        assert read(first) == log.read(connection, first, 100, MANY)
    assert revisions(read(197)) == [198, 200]


@pytest.mark.parametrize(
    "blob",
    [
        b"\x91" + pack(9)[:-1] + b"\xc1",  # not msgpack
        b"\x91" + pack(9)[:-1] + b"\x07",  # a number in place of the metadata
        b"\x91" + pack(9)[:-1] + b"\x93",  # metadata that ends too early
        b"\x91" + pack(9) + b"\x00",
        b"\x92" + pack(9) * 2,
        b"\x91\x07",
        b"\x07",
    ],
)
def test_a_malformed_batch_is_found(blob: bytes) -> None:
    """The gaps that retention leaves are valid."""
    connection, _ = make_log([[1, 2], [3]])
    first = next(log.batches(connection, 1))
    log.remove_events(connection, first, list(log.event_locations(first))[1:])
    log.verify(connection)
    log.append(connection, log.Batch(4, 1, 3, 30, blob))
    with pytest.raises(log.MalformedBatch, match="from revision 4 "):
        log.verify(connection)
    with pytest.raises(log.MalformedBatch, match="from revision 4 "):
        log.columns(connection, 1, 10, MANY)


def test_readers_and_retention_name_a_malformed_batch() -> None:
    """A node that stops with this error repairs its state."""
    batch = log.Batch(4, 1, 3, 30, b"\x91" + pack(9)[:-1] + b"\xc1")
    with pytest.raises(log.MalformedBatch, match="from revision 4 "):
        batch.events(4, 1)
    with pytest.raises(log.MalformedBatch, match="from revision 4 "):
        log.event_locations(batch)
