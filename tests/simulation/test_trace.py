"""A run's fingerprint, its text table, and the spans derived from its moments."""

import math

import pytest

from simulation.trace import Kind, TimelineSpan, Trace, TraceEntry, columns, spans

NODES = ["n1", "n2", "n3"]


def _trace(*texts: str, kept: int | None = None) -> Trace:
    trace = Trace(kept)
    for number, text in enumerate(texts):
        trace.add(number / 10, "n1", "commit", text)
    return trace


def test_fingerprint_covers_dropped_moments() -> None:
    """Moments that were dropped from the trace still affect the fingerprint."""
    short, other = _trace("one", "two", "three", kept=2), _trace("1", "two", "three", kept=2)
    assert short.entries == other.entries
    assert short.fingerprint != other.fingerprint
    assert short.fingerprint == _trace("one", "two", "three").fingerprint
    assert len(short.fingerprint) == 32


def test_every_field_is_in_the_hash() -> None:
    """Runs that differ in a nanosecond, a name or an end are not equal."""
    fields: list[tuple[float, str, Kind, str, str | None, float | None]] = [
        (0.1, "n1", "fault", "freeze", None, None),
        (0.1 + 1e-9, "n1", "fault", "freeze", None, None),
        (0.1, "n2", "fault", "freeze", None, None),
        (0.1, "n1", "node", "freeze", None, None),
        (0.1, "n1", "fault", "froze", None, None),
        (0.1, "n1", "fault", "freeze", "n2", None),
        (0.1, "n1", "fault", "freeze", None, 2.0),
    ]
    found = set()
    for moment in fields:
        trace = Trace()
        trace.add(*moment)
        assert trace.entries[0] == moment
        found.add(trace.fingerprint)
    assert len(found) == len(fields)


def test_messages_change_no_fingerprint() -> None:
    """Recording messages for the timeline does not change the replayed run's fingerprint."""
    with_messages, without = _trace("one"), _trace("one")
    assert not without.keeps_messages
    with_messages.keeps_messages = True
    with_messages.add(0.5, "n1", "message", "append_entries", "n2", 0.6)
    assert with_messages.fingerprint == without.fingerprint
    assert with_messages.entries[-1].to == "n2"


def test_any_text_can_be_added() -> None:
    """Lone surrogates, which a log decoded from bytes may contain, can be hashed."""
    assert _trace("\ud800").fingerprint != _trace("\udc00").fingerprint


@pytest.mark.parametrize("count", [3, 5, 7])
def test_each_node_has_a_column(count: int) -> None:
    """A moment appears in its node's column, and a line fits in 160 characters."""
    nodes = [f"n{number}" for number in range(1, count + 1)]
    long = "a text that is much longer than any column"
    head, *lines = columns([TraceEntry(1.5, node, "log", long) for node in nodes], nodes)
    for node, line in zip(nodes, lines, strict=True):
        assert line.index("a text") == head.index(node)
        assert line.startswith("   1.5000  ")
        assert line.endswith("…")
        assert len(line) <= 160


def test_other_sources_and_recipients_are_named() -> None:
    """Other sources are named in the world's column, and an arrow shows a message's recipient."""
    moments = [
        TraceEntry(0.25, "client-3", "client", "write k1\n v-1"),
        TraceEntry(0.5, "n2", "message", "append_entries", "n1", 0.6),
    ]
    _, first, second = columns(moments, NODES)
    assert first == "   0.2500  client-3: write k1 v-1"
    assert second.split() == ["0.5000", "→", "n1", "append_entries"]


def test_a_node_is_dead_from_its_kill_to_its_start() -> None:
    """A node is dead from any kill until its next start, or until the end of the run."""
    moments = [
        TraceEntry(0.0, "n1", "node", "start"),
        TraceEntry(0.0, "n2", "node", "start"),
        TraceEntry(1.0, "n1", "fault", "kill -9"),
        TraceEntry(1.1, "n1", "node", "dies"),
        TraceEntry(2.0, "n1", "node", "starts"),
        TraceEntry(3.0, "n3", "node", "start"),
        *(TraceEntry(4.0, name, "node", "kill -9") for name in NODES),
        TraceEntry(5.0, "n2", "fault", "starts"),
        TraceEntry(6.0, "n2", "log", "power loss: a word in its log"),
    ]
    assert spans(moments, NODES, 9.0) == [
        TimelineSpan("n1", "dead", 1.0, 2.0, "kill -9"),
        TimelineSpan("n3", "dead", 0.0, 3.0, "not started"),
        TimelineSpan("n2", "dead", 4.0, 5.0, "kill -9"),
        TimelineSpan("n1", "dead", 4.0, 9.0, "kill -9"),
        TimelineSpan("n3", "dead", 4.0, 9.0, "kill -9"),
    ]


def test_a_leadership_ends_with_the_next_or_with_its_node() -> None:
    """A late leader of an older term overlaps with the newer leader."""
    moments = [
        TraceEntry(1.0, "n1", "election", "leads term 1"),
        TraceEntry(2.0, "n2", "election", "leads term 3"),
        TraceEntry(3.0, "n3", "election", "leads term 2"),
        TraceEntry(3.5, "n3", "election", "steps down"),
        TraceEntry(4.0, "n2", "fault", "power loss"),
        TraceEntry(5.0, "n1", "election", "leads term 4", None, 5.5),
    ]
    leaderships = [span for span in spans(moments, NODES, 9.0) if span.style == "leads"]
    assert leaderships == [
        TimelineSpan("n1", "leads", 1.0, 2.0, "leads term 1"),
        TimelineSpan("n3", "leads", 3.0, 3.5, "leads term 2"),
        TimelineSpan("n2", "leads", 2.0, 4.0, "leads term 3"),
        TimelineSpan("n1", "leads", 5.0, 5.5, "leads term 4"),
    ]


def test_a_fault_lasts_until_its_stated_end() -> None:
    """A fault lasts until its stated end or the end of the run, and has no span without one."""
    moments = [
        TraceEntry(1.0, "links", "fault", "a | bc", None, 2.0),
        TraceEntry(1.5, "n1", "fault", "freeze", None, 2.5),
        TraceEntry(3.0, "links", "fault", "a | bc", None, math.inf),
        TraceEntry(3.5, "n2", "fault", "clock off by 5 ms"),
        TraceEntry(4.0, "n2", "fault", "slow disk", None, 99.0),
    ]
    assert spans(moments, NODES, 9.0) == [
        TimelineSpan("links", "fault", 1.0, 2.0, "a | bc"),
        TimelineSpan("n1", "fault", 1.5, 2.5, "freeze"),
        TimelineSpan("links", "fault", 3.0, 9.0, "a | bc"),
        TimelineSpan("n2", "fault", 4.0, 9.0, "slow disk"),
    ]


def test_operation_spans_from_call_to_response() -> None:
    """An operation's span has its outcome and is open without a response. A remark has no span."""
    moments = [
        TraceEntry(0.5, "client-1", "client", "connects"),
        TraceEntry(1.0, "client-1", "client", "write k1 v-1-1"),
        TraceEntry(1.5, "client-1", "client", "read k1 "),
        TraceEntry(2.0, "client-1", "client", "write k1 v-1-1 info Timeout"),
        TraceEntry(2.5, "client-1", "client", "read k1  ok v-1-1"),
        TraceEntry(3.0, "client-1", "client", "write k1 v-1-10"),
        TraceEntry(3.5, "client-2", "client", "write k2 v-2-1"),
        TraceEntry(4.0, "client-2", "client", "write k2 v-2-1 fail NotLeader"),
        TraceEntry(5.0, "client-2", "client", "scan ok", None, 6.0),
        TraceEntry(7.0, "n1", "client", "ack k1=v-1-1 at 7"),
    ]
    assert spans(moments, NODES, 9.0) == [
        TimelineSpan("client-1", "unknown", 1.0, 2.0, "write k1 v-1-1 info Timeout"),
        TimelineSpan("client-1", "ok", 1.5, 2.5, "read k1  ok v-1-1"),
        TimelineSpan("client-2", "failed", 3.5, 4.0, "write k2 v-2-1 fail NotLeader"),
        TimelineSpan("client-2", "ok", 5.0, 6.0, "scan ok"),
        TimelineSpan("client-1", "unknown", 3.0, 9.0, "write k1 v-1-10 (no answer)"),
    ]


def test_the_fingerprint_covers_sent_bytes() -> None:
    """Two runs can have the same moments, and still send other data."""
    one, other = _trace("one"), _trace("one")
    one.add_bytes(b"1")
    other.add_bytes(b"2")
    assert one.fingerprint != other.fingerprint
