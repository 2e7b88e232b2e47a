"""The leader's side of replication: entries, heartbeats, commits, read rounds and snapshots.

Each follower gets at most one message per tick. Its response advances its progress, the commit
index and the rounds of linearizable reads. Pure code; `core.py` builds on it.
"""

from __future__ import annotations

from typing import Any

from cluster.core.raft.consensus import Consensus
from cluster.core.raft.reads import ReadRounds
from cluster.core.raft.replication import BATCH_BYTES, BATCH_ENTRIES, Progress
from cluster.core.raft.stock import Message

COMMIT_NOTICE_S = 0.001
"""How long a commit notice may be delayed if no client of that follower waits for it.

The next entries usually carry it, and a separate message costs both sides a wake-up.
"""
STREAM_S = 0.003
"""Operations that arrive at least this often are a stream. A notice then waits for the next entry,
for up to twice the last interval."""
STREAM_ENTRY_S = 0.008
"""The longest interval between the entries of a stream, however many operations they have."""
DEFER_S = 0.006
"""In a stream, entries for peers that the majority does not need are batched for up to this long.
That saves those peers most messages and fsyncs, and the leader most replies."""
DEFER_INTERVALS = 4
"""Or for this many intervals between entries, if that is longer."""
DEFERRED_ENTRIES_MAX = 32
"""A peer that lacks more entries is catching up, and never waits."""


_Position = tuple[int, int, bool]
"""A peer's position: its next index, its flight, and whether it is being probed."""


_Batch = tuple[Message, int, int]
"""An append_entries message, the index of its last entry, and the size of its entries."""


class Replicator(Consensus):
    """Consensus, and replication to the peers while this node leads."""

    def __init__(self, **arguments: Any) -> None:
        self._rounds = ReadRounds()
        self._progress: dict[str, Progress] = {}
        self._connected: dict[str, bool] = {}
        self._before_fsync: list[tuple[str, Message]] = []
        self._heartbeat_at: float = arguments["now"]
        self._notice_at = float("inf")
        self._deferred_until = float("inf")
        self._appended_at = float("-inf")
        self._stream_interval = 0.0  # between the last two client entries, or 0 outside a stream
        super().__init__(**arguments)

    def progress(self) -> dict[str, Progress]:
        """Return the replication progress of each peer; empty unless this node leads."""
        return self._progress if self.is_leader else {}

    def _track_peer(self, name: str, next_index: int) -> None:
        connected = self._connected.get(name, False)
        self._progress[name] = Progress(next_index, connected)

    def _replicate(self, now: float) -> None:
        heartbeat = now >= self._heartbeat_at or self._rounds.sent < self._rounds.number
        if now >= self._heartbeat_at:
            self._heartbeat_at = now + self.timing.heartbeat
        self._rounds.sent = self._rounds.number
        # Entries may be sent before the fsync (thesis §10.2.1), but not after a new term or vote.
        queue = self._after_fsync if self.log.term_dirty else self._before_fsync
        commit, notice_at, uninformed = self.commit_index, self._notice_at, False
        last_index = self.log.last.index
        batches: dict[_Position, _Batch | None] = {}
        deferred = self._defer_peers(now, heartbeat)
        for name, progress in self._progress.items():
            if name in deferred:
                continue
            if progress.can_send(last_index):
                queue.append((name, self._append_message(progress, batches)))
            elif heartbeat and progress.connected:
                queue.append((name, self._heartbeat_message(progress)))
            elif progress.lacks_commit(commit):
                if now >= notice_at or progress.is_awaiting(commit):
                    queue.append((name, {**self._heartbeat_message(progress), "quiet": True}))
                else:
                    uninformed = True
        if not uninformed:
            self._notice_at = float("inf")
        elif notice_at == float("inf"):
            self._notice_at = self._notice_due(now)

    def _defer_peers(self, now: float, heartbeat: bool) -> list[str]:
        """Return the peers whose new entries can wait. Hot path.

        The voters that are furthest ahead form the majority. When the wait ends, all peers get the
        newest entry together, so a faster one takes the place of a slow or failed one.
        """
        until, interval = self._deferred_until, self._stream_interval
        self._deferred_until = float("inf")
        if heartbeat or not interval or now >= until:
            return []
        if until == float("inf"):
            until = now + max(DEFER_S, DEFER_INTERVALS * interval)
        if now == self._appended_at and now + interval >= until:
            return []
        voters, last_index = self.members.voters, self.log.last.index
        ranked = sorted(
            (name in voters, max(peer.match, peer.awaited), name)
            for name, peer in self._progress.items()
            if peer.connected and not peer.probing
        )
        deferred = [
            name
            for _, _, name in ranked[: max(0, len(ranked) - self.members.quorum + 1)]
            if (peer := self._progress[name]).awaited <= peer.sent_commit
            and 0 <= last_index - peer.next < DEFERRED_ENTRIES_MAX
        ]
        if deferred:
            self._deferred_until = until
        return deferred

    def _record_append(self, now: float, operations: int) -> None:
        """Record a client entry. Those of one tick are full, so they do not count as a stream."""
        interval, self._appended_at = now - self._appended_at, now
        is_stream = interval <= min(operations * STREAM_S, STREAM_ENTRY_S)
        self._stream_interval = interval if is_stream else 0.0

    def _notice_due(self, now: float) -> float:
        return max(now + COMMIT_NOTICE_S, self._appended_at + 2 * self._stream_interval)

    def _heartbeat_message(self, progress: Progress) -> Message:
        """Return a message without entries that commits what the peer is known to have."""
        progress.sent_commit = min(self.commit_index, progress.match)
        return self._base_message(progress.flight, progress.sent_commit)

    def _base_message(self, flight: int, commit_index: int) -> Message:
        return {
            "type": "append_entries",
            "term": self.term,
            "commit_index": commit_index,
            "flight": flight,
            "round": self._rounds.number,
            "stall": self._stall,
            "wall": self.clock.steady_now(self._now),
            "elapsed": self.clock.elapsed_ms,
        }

    def _append_message(
        self, progress: Progress, batches: dict[_Position, _Batch | None]
    ) -> Message:
        """Return a peer's next batch. Peers at one position share a message, encoded once."""
        position = (progress.next, progress.flight, progress.probing)
        if position not in batches:
            batches[position] = self._make_batch(*position)
        batch = batches[position]
        if batch is None:
            # The peer's next entry was compacted, so it needs a snapshot (§7).
            progress.snapshotting = True
            progress.snapshot_from = self.applied_index
            return self._heartbeat_message(progress)
        message, last_index, size = batch
        if last_index >= progress.next:
            progress.sent(last_index, size)
        progress.sent_probe = progress.probing
        confirmed = progress.match if progress.probing else last_index
        progress.sent_commit = min(message["commit_index"], confirmed)
        return message

    def _make_batch(self, first: int, flight: int, probing: bool) -> _Batch | None:
        previous = self.log.get(first - 1)
        if previous is None:
            return None
        entries = self.log.slice(first, 1 if probing else BATCH_ENTRIES, BATCH_BYTES)
        message = self._base_message(flight, self.commit_index)
        message["entries"] = entries
        message["prevLogIdx"] = previous.index
        message["prevLogTerm"] = previous.term
        size = sum(len(entry.command) for entry in entries)
        return message, previous.index + len(entries), size

    def _receive_append_reply(self, now: float, sender: str, message: Message) -> None:
        if message["term"] > self.term:
            self._adopt_term(now, message["term"])
            return
        progress = self._progress.get(sender)
        if not self.is_leader or message["term"] < self.term or progress is None:
            return  # ignore replies from an old term or a removed node
        self._on_peer_response(now, sender, progress, message["match"])
        self._peer_stall = max(message["stall"], self._peer_stall * 0.9)
        self.clock.observe(sender, message["wall"], now)
        if message["round"] > progress.round:
            progress.round = message["round"]
            self._confirm_reads()
        if message["match"] is not None:
            if progress.lacks_commit(self.commit_index):
                self._notice_at = min(self._notice_at, self._notice_due(now))
        elif message["reset_to"] is not None and message["flight"] == progress.flight:
            progress.restart(message["reset_to"])

    def _changes_nothing(self, sender: str, message: Message) -> bool:
        """Return whether a reply commits nothing, confirms no read and triggers no send.

        This is typical for the second follower's reply. Hot path.
        """
        progress = self._progress.get(sender)
        return (
            progress is not None
            and not progress.probing
            and message["term"] == self.term
            and message["reset_to"] is None
            and (message["match"] or 0) <= self.commit_index
            and message["round"] <= self._rounds.confirmed
            and progress.next > self.log.last.index
        )

    def _on_peer_response(
        self, now: float, name: str, progress: Progress, match: int | None
    ) -> None:
        """Record a peer's response, and its match index if it sent one."""
        progress.heard_at = now
        if match is not None:
            progress.acknowledged(match)
        if name in self.members.voters:
            self._record_response(name, now)
            if match is not None:
                self._record_match(name, match)

    # --- snapshots: raft/snapshot.py moves the bytes ---

    def needed_index(self) -> int:
        """Return the index after which connected peers still need the log.

        Compacting further would make a peer with a slow snapshot transfer need one snapshot after
        another.
        """
        connected = [p.needed_index for p in self.progress().values() if p.connected]
        return min(connected, default=self.log.last.index)

    def snapshots_due(self) -> list[str]:
        """Return the peers that need entries which have been compacted."""
        return [n for n, p in self.progress().items() if p.snapshotting and p.connected]

    def on_snapshot_reply(self, now: float, name: str, installed_index: int | None) -> None:
        """Record a peer's reply to a chunk. An index means that it installed the snapshot."""
        progress = self.progress().get(name)
        if progress is None:
            return
        self._on_peer_response(now, name, progress, installed_index)
        if installed_index is not None:
            progress.snapshotting = False
            progress.restart(installed_index + 1)

    def snapshot_abandoned(self, name: str) -> None:
        """Probe the peer again after a failed snapshot transfer."""
        progress = self.progress().get(name)
        if progress is not None:
            progress.snapshotting = False
            progress.restart(progress.next)

    def _confirm_reads(self) -> None:
        """Confirm the newest read round that a quorum has echoed, and all earlier ones."""
        rounds = sorted(
            self._rounds.number if voter == self.name else self._progress[voter].round
            for voter in self.members.voters
        )
        self._rounds.confirm(rounds[len(rounds) - self.members.quorum])
