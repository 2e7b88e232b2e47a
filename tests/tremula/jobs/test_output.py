"""The batches of a writer, and the updates that a reader derives from them."""

import json
from typing import Any

import pytest

from tremula import LimitExceeded, Transcript, Update
from tremula.events.output import OutputData
from tremula.events.topics import OUTPUT_TOPIC, Pattern, patterns_overlap
from tremula.jobs.output_buffer import OutputBuffer
from tremula.jobs.updates import GAP, UpdateReader
from tremula.limits.output import OUTPUT_BATCH_BYTES_MAX, OUTPUT_BUFFER_BYTES_MAX


def event(offset: int, kind: str, data: str | None = None, epoch: int | None = None) -> OutputData:
    return OutputData("q", 7, offset, kind, epoch, None, data, None, None, None, ())


def test_adjacent_text_is_joined_and_a_batch_stays_until_it_is_acknowledged() -> None:
    """So the sender and the flush can both send it."""
    buffer = OutputBuffer()
    for text in ("a", "", '"\n'):
        buffer.add_text(text)
    buffer.add_value('{"n":1}')
    buffer.add_text("é")
    first = buffer.next_batch()
    assert first is not None
    assert (first.number, json.loads(first.data)) == (0, ['a"\n', {"n": 1}, "é"])
    buffer.add_text("later")
    assert buffer.next_batch() is first
    buffer.acknowledge(first)
    assert buffer.next_batch() == (1, '["later"]')
    buffer.acknowledge(first)  # by the other sender
    assert not buffer.is_empty


@pytest.mark.parametrize("character", ["x", "\x01", "\U0001f600"], ids=ascii)
def test_long_text_is_split_into_batches_within_the_limit(character: str) -> None:
    """The limit counts bytes after escaping."""
    buffer, text, received = OutputBuffer(), character * 100_000, ""
    buffer.add_text(text)
    while batch := buffer.next_batch():
        assert len(batch.data.encode()) <= OUTPUT_BATCH_BYTES_MAX
        received += "".join(json.loads(batch.data))
        buffer.acknowledge(batch)
    assert received == text


def test_a_refused_write_adds_nothing() -> None:
    """The error names the limit."""
    buffer = OutputBuffer()
    with pytest.raises(LimitExceeded, match="output_batch_bytes_max"):
        buffer.add_value(json.dumps([0] * OUTPUT_BATCH_BYTES_MAX))
    with pytest.raises(LimitExceeded, match="output_buffer_bytes_max"):
        buffer.add_text("x" * OUTPUT_BUFFER_BYTES_MAX)
    assert not buffer.has_written


def test_a_reader_ignores_repeated_statuses_outdated_ends_and_unknown_types() -> None:
    """Only a change is an update."""
    reader = UpdateReader()
    reader.ends_after = 1
    events = [event(0, "dead"), event(0, "status"), *[event(0, "status", "5")] * 2, event(0, "new")]
    updates = [update for each in enumerate(events, 1) for update in reader.read(*each)]
    assert updates == [Update("status", 5)]


@pytest.mark.parametrize("last", [(2, "status"), (1, "write", "[erased]"), (1, "write", "1")])
def test_a_gap_discards_what_a_missing_event_may_have_dropped(last: Any) -> None:
    """Unreadable data is a gap too."""
    reader, transcript = UpdateReader(), Transcript()
    updates = reader.read(1, event(0, "write", '["a"]', 0)) + reader.read(2, event(*last))
    for update in updates:
        transcript.add(update)
    assert (updates[-1], transcript.text(), transcript.has_gap) == (GAP, "", True)


@pytest.mark.parametrize("pattern", [">", "hooks.>", "hooks.job.>", "hooks.job.*", "*.*.output"])
def test_no_wildcard_matches_output(pattern: str) -> None:
    """Existing subscribers, groups and hooks get no new events."""
    assert not Pattern(pattern).matches(OUTPUT_TOPIC)
    assert not patterns_overlap(pattern, OUTPUT_TOPIC)
    assert Pattern(OUTPUT_TOPIC).matches(OUTPUT_TOPIC)
