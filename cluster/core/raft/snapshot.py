"""Send a snapshot to a peer whose next entry has been compacted (Raft §7).

The leader sends the snapshot in chunks, one at a time. The receiver writes them to a separate file
and verifies the whole before it discards its log. Installation has three steps: make the file
durable; reset the log, in one commit with an `installing` note; make the file the state. After a
crash between two steps, the next start completes them.

A snapshot that the receiver's log already covers is acknowledged but not installed, because entries
that it acknowledged to an earlier leader may be their only second copy (Fig. 13, step 6).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Protocol

from cluster.core.raft.core import Core
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message

RESEND_S = 2.0
"""A chunk is sent again after this long without a reply, as when the receiver restarts."""


class SnapshotSource(Protocol):
    """A consistent snapshot of the state, read in chunks."""

    index: int
    term: int
    members: Membership
    size: int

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

    def __init__(self, transfer_id: int, term: int) -> None:
        self.transfer_id = transfer_id
        self.term = term
        self.source: SnapshotSource | None = None
        self.offset = 0
        self.sent_at = float("-inf")
        self.digest = hashlib.blake2b(digest_size=16)
        self.digested = 0


class _Receiving:
    def __init__(self, sender: str, transfer_id: int, term: int, sink: SnapshotSink) -> None:
        self.key = (sender, transfer_id, term)
        self.sink = sink
        self.offset = 0
        self.digest = hashlib.blake2b(digest_size=16)


class Snapshots:
    """Sends and receives one node's snapshots. Synchronous."""

    def __init__(self, core: Core, store: SnapshotStore, on_installed: Callable[[], None]) -> None:
        self._core = core
        self._store = store
        self._on_installed = on_installed
        self._sending: dict[str, _Sending] = {}
        self._receiving: _Receiving | None = None
        self.sent = 0  # snapshots that peers installed since the start
        self.installed = 0  # snapshots that this node installed
        self._last_transfer_id = 0

    @property
    def receiving(self) -> bool:
        return self._receiving is not None

    def drive(self, now: float) -> None:
        """Start, continue or cancel the leader's transfers. Call once per tick."""
        due = self._core.snapshots_due()
        for name in [n for n in self._sending if n not in due]:
            self._drop(name)
        for name in due:
            sending = self._sending.get(name)
            if sending is None or sending.term != self._core.term:
                self._begin(name)
            elif sending.source is not None and now - sending.sent_at > RESEND_S:
                self._send_chunk(now, name, sending)

    def close(self) -> None:
        self.stop_sending()
        self._stop_receiving()

    def stop_sending(self) -> None:
        """Cancel all outgoing transfers."""
        for name in list(self._sending):
            self._drop(name)

    # --- sending ---

    def _begin(self, name: str) -> None:
        self._drop(name)
        self._last_transfer_id += 1
        sending = _Sending(self._last_transfer_id, self._core.term)
        self._sending[name] = sending

        def ready(source: SnapshotSource | None) -> None:
            if self._sending.get(name) is not sending:
                if source is not None:
                    source.close()
            elif source is None:
                del self._sending[name]
                self._core.snapshot_abandoned(name)
            else:
                sending.source = source

        self._store.create_snapshot(ready)

    def _drop(self, name: str) -> None:
        sending = self._sending.pop(name, None)
        if sending is not None and sending.source is not None:
            sending.source.close()

    def _send_chunk(self, now: float, name: str, sending: _Sending) -> None:
        source = sending.source
        assert source is not None, "a copy is sent once it exists"
        try:
            data = source.read(sending.offset, self._core.bounds.snapshot_chunk_bytes)
        except OSError:  # only the copy is affected, so make another
            self._drop(name)
            self._core.snapshot_abandoned(name)
            return
        end = sending.offset + len(data)
        if end > sending.digested:
            sending.digest.update(data[sending.digested - sending.offset :])
            sending.digested = end
        sending.sent_at = now
        self._core.progress()[name].snapshot_percent = 100 * sending.offset // source.size
        self._core.send(
            name,
            {
                "type": "snapshot_chunk",
                "term": sending.term,
                "id": sending.transfer_id,
                "index": source.index,
                "log_term": source.term,
                "members": source.members.encode(),
                "offset": sending.offset,
                "data": data,
                "digest": sending.digest.digest() if end == source.size else None,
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
        if message["offset"] == sending.offset > 0:
            return  # the reply to a resent chunk; answering it would double every later chunk
        if message["offset"] < sending.offset:  # the receiver started over
            sending.digest = hashlib.blake2b(digest_size=16)
            sending.digested = 0
            sending.offset = 0
        else:
            sending.offset = message["offset"]
        self._send_chunk(now, sender, sending)

    # --- receiving ---

    def receive_chunk(self, now: float, sender: str, message: Message) -> None:
        if message["term"] != self._core.term or sender != self._core.leader:
            return  # from an old leader, or ahead of the new term's heartbeat and then resent
        index = message["index"]
        mine = self._core.log.get(index)
        covered = mine is not None and mine.term == message["log_term"]
        if covered or self._core.commit_index >= index:
            self._stop_receiving()
            self._reply(sender, message, 0, index)
            return
        receiving = self._receiving
        key = (sender, message["id"], message["term"])
        if receiving is None or receiving.key != key:
            self._stop_receiving()
            if message["offset"] != 0:
                self._reply(sender, message, 0, None)
                return
            receiving = _Receiving(*key, self._store.receive_snapshot())
            self._receiving = receiving
        if message["offset"] == receiving.offset:
            receiving.sink.write(message["data"])
            receiving.digest.update(message["data"])
            receiving.offset += len(message["data"])
            if message["digest"] is not None:
                self._finish(now, sender, message, receiving)
                return
        self._reply(sender, message, receiving.offset, None)

    def _finish(self, now: float, sender: str, message: Message, receiving: _Receiving) -> None:
        self._receiving = None
        if receiving.digest.digest() != message["digest"]:
            receiving.sink.discard()
            self._reply(sender, message, 0, None)
            return
        index = message["index"]
        receiving.sink.seal()
        self._core.log.set_meta("installing", index)
        self._core.installed(now, index, message["log_term"], Membership.decode(message["members"]))
        self._core.log.commit()
        receiving.sink.install()
        self.installed += 1
        # Persist this before the next snapshot can reuse the file that the note refers to.
        self._core.log.set_meta("installing", None)
        self._core.log.commit()
        self._on_installed()
        self._reply(sender, message, receiving.offset, index)

    def _stop_receiving(self) -> None:
        if self._receiving is not None:
            self._receiving.sink.discard()
            self._receiving = None

    def _reply(self, to: str, message: Message, offset: int, installed: int | None) -> None:
        reply = {"type": "snapshot_reply", "term": self._core.term, "id": message["id"]}
        self._core.send(to, {**reply, "offset": offset, "installed": installed})
