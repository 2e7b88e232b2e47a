"""Sending a snapshot to a peer, with chunks that are lost, repeated, corrupted or unnecessary."""

from collections.abc import Callable

import pytest

from cluster.core.raft.compression import compress, decompress
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.snapshot import RESEND_S, Snapshots, SnapshotSink, SnapshotSource
from simulation.core import toy
from tests.cluster.core.raft.ensemble import Ensemble, Sent
from tests.cluster.core.raft.lagging_peer import KEYS, caught_up, compact, with_lagging_peer


def test_a_peer_gets_the_state_in_chunks() -> None:
    """A lagging peer installs a snapshot chunk by chunk and then follows the log again."""
    nodes = with_lagging_peer()
    nodes.until(lambda: caught_up(nodes, "c"))
    assert len(nodes.values("c")) == KEYS
    assert nodes.values("c") == nodes.values("a")
    assert len(nodes.sent("a", "snapshot_chunk")) > 3
    assert len(nodes.sent("c", "snapshot_reply")) == len(nodes.sent("a", "snapshot_chunk"))
    assert nodes.core("c").log.first.index > 1
    assert nodes.drivers["a"].snapshots.sent == 1
    assert nodes.drivers["c"].snapshots.installed == 1
    assert nodes.durable_logs["c"].notes["installing"] is None

    answered = nodes.propose("c", "more")
    nodes.settle()
    assert len(answered) == 1
    assert "more" in nodes.values("c")


@pytest.mark.parametrize("kind", ["snapshot_chunk", "snapshot_reply"])
def test_a_lost_chunk_or_reply_causes_a_resend(kind: str) -> None:
    """After a lost chunk or reply, the chunk is resent and the snapshot is installed once."""
    nodes = with_lagging_peer()
    lost: list[int] = []

    def lose_some(sent: Sent) -> Message | None:
        if sent.message["type"] == kind and len(nodes.sent(sent.source, kind)) in (1, 4):
            lost.append(sent.message["offset"])
            return None
        return sent.message

    nodes.alter = lose_some
    nodes.until(lambda: len(lost) == 1)
    began = nodes.now
    nodes.until(lambda: caught_up(nodes, "c"))
    assert nodes.now - began > RESEND_S
    assert len(lost) == 2
    assert nodes.values("c") == nodes.values("a")
    assert nodes.drivers["c"].snapshots.installed == 1


def test_a_repeated_chunk_is_written_once() -> None:
    """A duplicate chunk, such as a resend that crossed its reply, is written only once. Its reply
    does not cause later chunks to be sent twice."""
    nodes = with_lagging_peer()
    nodes.until(lambda: len(nodes.sent("a", "snapshot_chunk")) > 0)
    again = [("a", sent.message) for sent in nodes.sent("a", "snapshot_chunk")]
    nodes.step("c", *again, *again)
    nodes.until(lambda: caught_up(nodes, "c"))
    offsets = [sent.message["offset"] for sent in nodes.sent("a", "snapshot_chunk")]
    assert len(offsets) == len(set(offsets))
    assert nodes.values("c") == nodes.values("a")


@pytest.mark.parametrize("is_older", [False, True])
def test_chunks_are_compressed_if_the_peer_can_read_them(is_older: bool) -> None:
    """A peer that does not send the field `zstd` gets plain chunks."""
    nodes = with_lagging_peer()
    if is_older:
        nodes.alter = lambda sent: {k: v for k, v in sent.message.items() if k != "zstd"}
    nodes.until(lambda: caught_up(nodes, "c"))
    assert nodes.values("c") == nodes.values("a")
    assert any(sent.message.get("zstd") for sent in nodes.sent("a", "snapshot_chunk")) != is_older


@pytest.mark.parametrize("damage", ["contents", "encoding", "size"])
def test_a_corrupted_snapshot_is_discarded(damage: str) -> None:
    """A snapshot with the wrong digest or an unreadable chunk is sent again from the start."""
    nodes = with_lagging_peer()
    garbled: list[int] = []

    def garble(sent: Sent) -> Message:
        if sent.message["type"] == "snapshot_chunk" and not garbled and sent.message["offset"] > 0:
            garbled.append(sent.message["offset"])
            size = 5 << 20 if damage == "size" else len(decompress(sent.message["data"]) or b"")
            data = bytes(size) if damage == "encoding" else compress(bytes(size))
            return {**sent.message, "data": data}
        return sent.message

    nodes.alter = garble
    nodes.until(lambda: bool(garbled) and len(nodes.sent("a", "snapshot_chunk")) > 3)
    nodes.until(lambda: caught_up(nodes, "c"))
    offsets = [sent.message["offset"] for sent in nodes.sent("a", "snapshot_chunk")]
    assert offsets.count(0) == 2
    assert nodes.values("c") == nodes.values("a")
    assert nodes.drivers["c"].snapshots.installed == 1


def test_a_restarted_receiver_gets_the_snapshot_again() -> None:
    """A receiver that restarts mid-transfer keeps its log and gets the snapshot from the start."""
    nodes = with_lagging_peer()
    log = nodes.core("c").log
    nodes.alter = lambda sent: (
        None
        if sent.message["type"] == "snapshot_chunk" and sent.message["digest"] is not None
        else sent.message
    )
    before = (log.first, log.last)
    nodes.until(lambda: any(s.message["digest"] for s in nodes.sent("a", "snapshot_chunk")))
    assert nodes.drivers["c"].snapshots.receiving
    assert (log.first, log.last) == before

    nodes.alter = lambda sent: sent.message
    nodes.crash("c")
    nodes.start("c")
    assert nodes.core("c").log.last == before[1]
    for other in "ab":
        nodes.join(other, "c")
    nodes.until(lambda: caught_up(nodes, "c"))
    assert nodes.values("c") == nodes.values("a")


def test_a_snapshot_that_the_log_covers_discards_nothing() -> None:
    """A snapshot that the log already covers discards no entries (Fig. 13, step 6).

    Entries acknowledged to an earlier leader may be the only second copy.
    """
    nodes = Ensemble()
    nodes.elect("a")
    for number in range(KEYS):
        nodes.propose("a", f"key-{number}")
        nodes.settle()
    nodes.held |= {("a", "c"), ("c", "a")}  # c has the entries but does not know they are committed
    core, source = nodes.core("c"), nodes.core("a")
    committed = core.log.get(core.commit_index)
    assert committed is not None
    for covered in (core.log.last, committed, committed):
        before = (core.log.first, core.log.last, core.commit_index, core.applied_index)
        chunk = {
            "type": "snapshot_chunk", "term": source.term, "id": 1, "index": covered.index,
            "log_term": covered.term, "members": core.members.encode(), "offset": 0, "data": b"x",
            "digest": None,
        }  # fmt: skip
        nodes.traffic.clear()
        nodes.step("c", ("a", chunk))
        assert before == (core.log.first, core.log.last, core.commit_index, core.applied_index)
        (reply,) = nodes.sent("c", "snapshot_reply")
        assert reply.message["installed"] == covered.index
        assert not nodes.drivers["c"].snapshots.receiving
        nodes.propose("a", "more")
        nodes.held.clear()
        nodes.settle()
        compact(nodes, "c")  # in the next iteration the entry is applied and compacted


def test_only_the_current_leader_can_send_a_snapshot() -> None:
    """A snapshot chunk from an earlier term or from a follower is ignored without a reply."""
    nodes = with_lagging_peer()
    nodes.until(lambda: len(nodes.sent("a", "snapshot_chunk")) > 0)
    (first, *_) = nodes.sent("a", "snapshot_chunk")
    nodes.drivers["c"].snapshots.close()
    nodes.traffic.clear()
    nodes.step(
        "c", ("b", first.message), ("a", {**first.message, "term": first.message["term"] - 1})
    )
    assert nodes.sent("c", "snapshot_reply") == []
    assert not nodes.drivers["c"].snapshots.receiving


def test_a_new_leaders_snapshot_replaces_a_partial_one() -> None:
    """A new leader's snapshot replaces one that was partly received from the previous leader."""
    nodes = with_lagging_peer()
    nodes.alter = lambda sent: (
        None
        if sent.source == "a"
        and sent.message["type"] == "snapshot_chunk"
        and sent.message["offset"] > 0
        else sent.message
    )
    nodes.until(lambda: nodes.drivers["c"].snapshots.receiving)
    compact(nodes, "b")
    nodes.prefer_candidate("b")
    nodes.crash("a")
    nodes.elect("b")
    nodes.until(lambda: nodes.core("c").applied_index == nodes.core("b").applied_index)
    assert nodes.values("c") == nodes.values("b")
    assert nodes.drivers["c"].snapshots.installed == 1


class Source:
    """A fake snapshot that records whether it was closed."""

    size = 1
    is_confirmed = True

    def __init__(self, members: Membership) -> None:
        self.index, self.term, self.members = 5, 1, members
        self.closed = False

    def read(self, offset: int, size: int) -> bytes:
        return b"x"[offset : offset + size]

    def close(self) -> None:
        assert not self.closed
        self.closed = True


class FakeSnapshotStore:
    """A fake store whose snapshots become ready when the test says so."""

    def __init__(self) -> None:
        self.pending: list[Callable[[SnapshotSource | None], None]] = []

    def create_snapshot(self, ready: Callable[[SnapshotSource | None], None]) -> None:
        self.pending.append(ready)

    def receive_snapshot(self) -> SnapshotSink:
        raise AssertionError("a leader receives no copy")


def sending(nodes: Ensemble) -> tuple[Snapshots, FakeSnapshotStore]:
    """Return a standalone sender and its store, once a peer needs a snapshot."""
    nodes.alter = lambda sent: None if sent.message["type"] == "snapshot_chunk" else sent.message
    nodes.until(lambda: bool(nodes.core("a").snapshots_due()))
    copies = FakeSnapshotStore()
    snapshots = Snapshots(nodes.core("a"), copies, lambda: None)
    snapshots.drive(nodes.now)
    assert len(copies.pending) == 1
    return snapshots, copies


@pytest.mark.parametrize("moment", ["before", "after"])
def test_an_unneeded_snapshot_is_closed(moment: str) -> None:
    """A snapshot is closed if its peer disconnects, whether before or after it is ready."""
    nodes = with_lagging_peer()
    snapshots, copies = sending(nodes)
    source = Source(nodes.initial_members)
    if moment == "after":
        copies.pending[0](source)
    nodes.cut("a", "c")
    snapshots.drive(nodes.now)
    if moment == "before":
        copies.pending[0](source)
    assert source.closed


def test_one_snapshot_is_built_at_a_time() -> None:
    """The leader does not request another snapshot while one is being built."""
    nodes = with_lagging_peer()
    snapshots, copies = sending(nodes)
    for _ in range(3):
        snapshots.drive(nodes.now)
    assert len(copies.pending) == 1
    source = Source(nodes.initial_members)
    copies.pending[0](source)
    snapshots.close()
    assert source.closed


def test_a_failed_snapshot_is_retried() -> None:
    """If a snapshot cannot be built, the leader probes the peer again and retries later."""
    nodes = with_lagging_peer()
    snapshots, copies = sending(nodes)
    copies.pending[0](None)
    assert nodes.core("a").snapshots_due() == []
    nodes.alter = lambda sent: sent.message
    nodes.until(lambda: caught_up(nodes, "c"))
    snapshots.close()


def test_the_log_is_retained_during_a_snapshot_transfer() -> None:
    """The leader keeps the entries after a snapshot in transit, or the peer would need another."""
    nodes = with_lagging_peer()
    began = nodes.core("a").applied_index
    nodes.until(lambda: len(nodes.sent("a", "snapshot_chunk")) > 0)
    nodes.held.add(("a", "c"))
    nodes.propose("a", "more")
    nodes.settle()
    assert nodes.core("a").needed_index() == began < nodes.core("a").applied_index
    nodes.held.clear()
    nodes.until(lambda: caught_up(nodes, "c"))
    nodes.settle()
    assert nodes.core("a").needed_index() == nodes.core("a").log.last.index


def test_a_damaged_copy_is_made_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader's state is intact, so it does not stop."""
    errors = [OSError("damaged")]
    read = toy._Source.read

    def fail_once(source: toy._Source, offset: int, size: int) -> bytes:
        if offset and errors:
            raise errors.pop()
        return read(source, offset, size)

    monkeypatch.setattr(toy._Source, "read", fail_once)
    nodes = with_lagging_peer()
    nodes.until(lambda: caught_up(nodes, "c"))
    assert not errors
    assert nodes.values("c") == nodes.values("a")
