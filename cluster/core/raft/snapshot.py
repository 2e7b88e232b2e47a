"""Send a snapshot to a peer whose next entry has been compacted (Raft §7).

The leader sends the snapshot in chunks, several at a time (send_window.py). The receiver writes
them to a separate file and verifies the whole before it discards its log. Installation has three
steps: make the file durable; reset the log, in one commit with an `installing` note; make the file
the state. After a crash between two steps, the next start completes them.

A snapshot that the receiver's log already covers is acknowledged but not installed, because entries
that it acknowledged to an earlier leader may be their only second copy (Fig. 13, step 6).
Only a node that repairs its state installs such a snapshot (cluster/core/node/repair.py).
"""

import hashlib
from collections.abc import Callable
from typing import Protocol

from cluster.core.raft.compression import compress, decompress
from cluster.core.raft.core import Core
from cluster.core.raft.log import LogStore
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.send_window import SendWindow

RESEND_S = 2.0
"""Chunks are sent again after this long without progress, as when the receiver restarts."""
FIRST_CHUNK_BYTES = 4096
"""A small chunk measures the round trip, whatever the rate of the link."""
CHUNKS_PER_REPLY_MAX = 3
"""Reading a chunk blocks the event loop."""
UNCONFIRMED_NOTE = "unconfirmed"
"""Set in the log while the state comes from a snapshot that no quorum has confirmed. It may share
the damage of its sender, so it must not help to outvote another node."""


class SnapshotSource(Protocol):
    """A consistent snapshot of the state, read in chunks."""

    index: int
    term: int
    members: Membership
    size: int
    is_confirmed: bool  # a quorum of voters, or all intact ones, had the same state at `index`

    def read(self, offset: int, size: int) -> bytes: ...
    def close(self) -> None: ...


class SnapshotSink(Protocol):
    """The target of an incoming snapshot. `seal` makes it durable, `install` makes it the state."""

    def write(self, data: bytes) -> None: ...
    def seal(self) -> None: ...
    def install(self) -> None: ...
    def discard(self) -> None: ...


class SnapshotStore(Protocol):
    """Creates and receives snapshots. `create_snapshot` may call back later, with None if it cannot
    now."""

    def create_snapshot(self, ready: Callable[[SnapshotSource | None], None]) -> None: ...
    def receive_snapshot(self) -> SnapshotSink: ...


class _Sending:
    """A snapshot transfer to one peer, in one term."""

    def __init__(self, transfer_id: int, term: int, is_repair: bool) -> None:
        self.is_repair = is_repair
        self.transfer_id = transfer_id
        self.term = term
        self.source: SnapshotSource | None = None
        self.window = SendWindow()
        self.sent_at = float("-inf")
        self.digest = hashlib.blake2b(digest_size=16)
        self.digested = 0
        self.is_compressed = False  # true once the peer has said that it can decompress


class _Receiving:
    def __init__(self, key: tuple[str, int, int], sink: SnapshotSink) -> None:
        self.key = key  # the sender, its transfer and its term
        self.sink = sink
        self.offset = 0
        self.digest = hashlib.blake2b(digest_size=16)


class ChunkReceiver:
    """Writes the chunks of the newest transfer to a sink."""

    def __init__(self, open_sink: Callable[[], SnapshotSink]) -> None:
        self._open_sink = open_sink
        self._receiving: _Receiving | None = None

    @property
    def is_active(self) -> bool:
        return self._receiving is not None

    def receive(self, sender: str, chunk: Message) -> tuple[int, SnapshotSink | None]:
        """Return the offset to request next, and the sink once the snapshot is whole and intact."""
        receiving, key = self._receiving, (sender, chunk["id"], chunk["term"])
        if receiving is None or receiving.key != key:
            self.close()
            if chunk["offset"] != 0:
                return 0, None
            receiving = self._receiving = _Receiving(key, self._open_sink())
        if chunk["offset"] != receiving.offset:
            return receiving.offset, None
        data = decompress(chunk["data"]) if chunk.get("zstd") else chunk["data"]
        if data is None:
            self.close()
            return 0, None
        receiving.sink.write(data)
        receiving.digest.update(data)
        receiving.offset += len(data)
        if chunk["digest"] is None:
            return receiving.offset, None
        if receiving.digest.digest() != chunk["digest"]:
            self.close()
            return 0, None
        self._receiving = None
        return receiving.offset, receiving.sink

    def close(self) -> None:
        """Discard an incomplete snapshot."""
        if self._receiving is not None:
            self._receiving.sink.discard()
            self._receiving = None


def is_covered(log: LogStore, chunk: Message) -> bool:
    """Return whether the log has the snapshot's last entry."""
    entry = log.get(chunk["index"])
    return entry is not None and entry.term == chunk["log_term"]


def install(
    log: LogStore, sink: SnapshotSink, chunk: Message, move_log: Callable[[], None]
) -> None:
    """Make a complete snapshot the state. `move_log` makes the log continue at its index."""
    sink.seal()
    log.set_meta("installing", chunk["index"])
    log.set_meta(UNCONFIRMED_NOTE, None if chunk.get("confirmed") else chunk["index"])
    move_log()
    log.commit()
    sink.install()
    # Persist this before the next snapshot can reuse the file that the note refers to.
    log.set_meta("installing", None)
    log.commit()


def reply_to(chunk: Message, offset: int, installed: int | None) -> Message:
    reply = {"type": "snapshot_reply", "term": chunk["term"], "id": chunk["id"]}
    return {**reply, "offset": offset, "installed": installed, "zstd": True}


class Snapshots:
    """Sends and receives one node's snapshots. Synchronous."""

    def __init__(self, core: Core, store: SnapshotStore, on_installed: Callable[[], None]) -> None:
        self._core = core
        self._store = store
        self._on_installed = on_installed
        self._sending: dict[str, _Sending] = {}
        self._chunks = ChunkReceiver(store.receive_snapshot)
        self.sent = 0  # snapshots that peers installed since the start
        self.installed = 0  # snapshots that this node installed
        self._last_transfer_id = 0

    @property
    def receiving(self) -> bool:
        return self._chunks.is_active

    def drive(self, now: float) -> None:
        """Start, continue or cancel the leader's transfers. Call once per tick."""
        due = self._core.snapshots_due()
        due += [name for name in self._sending if self.is_repairing(name) and name not in due]
        for name in [n for n in self._sending if n not in due]:
            self._drop(name)
        for name in due:
            sending = self._sending.get(name)
            if sending is None or sending.term != self._core.term:
                self._begin(name)
            elif sending.source is not None and now - sending.sent_at > RESEND_S:
                sending.window = SendWindow(sending.window.acknowledged)
                self._send_chunks(now, name, sending)

    def close(self) -> None:
        self.stop_sending()
        self._chunks.close()

    def stop_sending(self) -> None:
        """Cancel all outgoing transfers."""
        for name in list(self._sending):
            self._drop(name)

    # --- sending ---

    def repair(self, name: str) -> None:
        """Send a peer a snapshot whatever its log has, but only a confirmed one.

        It keeps getting entries, because the quorum may need it.
        """
        self._begin(name, is_repair=True)

    def is_repairing(self, name: str) -> bool:
        core, sending = self._core, self._sending.get(name)
        if sending is None or not sending.is_repair or sending.term != core.term:
            return False
        return name in core.progress() and core.is_connected(name)

    def _begin(self, name: str, is_repair: bool = False) -> None:
        self._drop(name)
        self._last_transfer_id += 1
        sending = _Sending(self._last_transfer_id, self._core.term, is_repair)
        self._sending[name] = sending

        def ready(source: SnapshotSource | None) -> None:
            is_current = self._sending.get(name) is sending
            if source is not None and is_current and (not is_repair or source.is_confirmed):
                sending.source = source
                return
            if source is not None:
                source.close()
            if is_current:
                del self._sending[name]
                self._core.snapshot_abandoned(name)

        self._store.create_snapshot(ready)

    def _drop(self, name: str) -> None:
        sending = self._sending.pop(name, None)
        if sending is not None and sending.source is not None:
            sending.source.close()

    def _send_chunks(self, now: float, name: str, sending: _Sending) -> None:
        source, window = sending.source, sending.window
        assert source is not None, "a copy is sent once it exists"
        sending.sent_at = now
        self._core.progress()[name].snapshot_percent = 100 * window.acknowledged // source.size
        size = window.chunk_bytes if window.is_measured else FIRST_CHUNK_BYTES
        size = min(size, self._core.bounds.snapshot_chunk_bytes)
        for _ in range(CHUNKS_PER_REPLY_MAX):
            if window.sent >= source.size or not window.has_space:
                return
            try:
                data = source.read(window.sent, size)
            except OSError:  # only the copy is affected, so make another
                self._drop(name)
                self._core.snapshot_abandoned(name)
                return
            self._send_chunk(now, name, sending, source, data)

    def _send_chunk(
        self, now: float, name: str, sending: _Sending, source: SnapshotSource, data: bytes
    ) -> None:
        offset = sending.window.sent
        end = offset + len(data)
        if end > sending.digested:
            sending.digest.update(data[sending.digested - offset :])
            sending.digested = end
        encoded = compress(data) if sending.is_compressed else data
        sending.window.record_sent(now, len(data), len(encoded))
        self._core.send(
            name,
            {
                "type": "snapshot_chunk",
                "term": sending.term,
                "id": sending.transfer_id,
                "index": source.index,
                "log_term": source.term,
                "members": source.members.encode(),
                "offset": offset,
                "data": encoded,
                "zstd": sending.is_compressed,
                "digest": sending.digest.digest() if end == source.size else None,
                "confirmed": source.is_confirmed,
            },
        )

    def receive_reply(self, now: float, sender: str, message: Message) -> None:
        sending = self._sending.get(sender)
        if sending is None or sending.source is None or message["id"] != sending.transfer_id:
            return
        if sender not in self._core.progress() or message["term"] != self._core.term:
            return
        self._core.on_snapshot_reply(now, sender, message["installed"])
        if message["installed"] is not None:
            self.sent += 1
            self._drop(sender)
            return
        sending.is_compressed = bool(message.get("zstd"))
        if message["offset"] == sending.window.acknowledged:
            return  # a chunk was lost or repeated; a response would double every later chunk
        if message["offset"] < sending.window.acknowledged:  # the receiver started over
            sending.window = SendWindow()
        else:
            sending.window.record_reply(now, message["offset"])
        self._send_chunks(now, sender, sending)

    # --- receiving ---

    def receive_chunk(self, now: float, sender: str, message: Message) -> None:
        # A term has one leader, even if this node has timed out waiting for it.
        if message["term"] != self._core.term or self._core.leader not in (sender, None):
            return  # from an old leader, or ahead of the new term's heartbeat and then resent
        core, index = self._core, message["index"]
        core.receive_part(now, sender)
        if is_covered(core.log, message) or core.commit_index >= index:
            self._chunks.close()
            core.send(sender, reply_to(message, 0, index))
            return
        offset, sink = self._chunks.receive(sender, message)
        if sink is not None:
            position = index, message["log_term"], Membership.decode(message["members"])
            install(core.log, sink, message, lambda: core.installed(now, *position))
            self.installed += 1
            self._on_installed()
        core.send(sender, reply_to(message, offset, None if sink is None else index))
