"""The leader's side of replication: entries, heartbeats, commits, read rounds and snapshots.

New entries go to `_replicate`, a response to `_receive_append_reply`, and the timers to
`_tick_leader`. Pure code; `core.py` builds on it.

Two optimizations save messages while entries follow each other closely (a *stream*). A *commit
notice*, which only announces the commit index, waits briefly for an entry that can carry it. And
entries for the peers that the majority does not need are *deferred*, and then sent together.

A peer is *idle* if nothing on it waits for its state. Its *flight* counts the restarts of its
replication, so that outdated rejections are ignored. A *read round* is a numbered heartbeat: once a
majority has echoed the number, the reads that waited for it are linearizable.
"""

from bisect import bisect_left
from math import inf
from operator import attrgetter
from typing import Any

from cluster.core.raft.consensus import REFRESH_SHARE, Consensus
from cluster.core.raft.messages import NUMBER_MAX, STALL_MAX_S, Message
from cluster.core.raft.reads import ReadRounds
from cluster.core.raft.replication import BATCH_BYTES, BATCH_ENTRIES, ReplicationProgress

CATCH_UP_ENTRIES_MAX = 256
"""A learner is promoted only if it lags by at most this many entries (thesis §4.2.1)."""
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
"""Or until they lack this many entries. A peer that is catching up never waits."""
DEFER_IDLE_S = 0.025
"""If nothing waits on those peers, each commit extends the wait, up to this long in all."""
WRITER_ENTRIES = 12
"""A peer that has forwarded one of this many last entries gets entries and notices immediately,
unless it is idle. Its hooks may respond to any entry, and a chain of them looks like a stream."""


_command_of, _match_of = attrgetter("command"), attrgetter("match")

_Position = tuple[int, int, bool]
"""A peer's position: its next index, its flight, and whether it is being probed."""


_Batch = tuple[Message, int, int]
"""An append_entries message, the index of its last entry, and the size of its entries."""


class Replicator(Consensus):
    """Consensus, and replication to the peers while this node leads."""

    def __init__(self, **arguments: Any) -> None:
        self._rounds = ReadRounds()
        self._progress: dict[str, ReplicationProgress] = {}
        self._connected: dict[str, bool] = {}
        self.before_fsync: list[tuple[str, Message]] = []  # the caller sends and clears them
        self.needs_tick = False  # the next step must run `tick`, although no timer is due
        self._voters: list[ReplicationProgress] = []  # of the other voters
        self._replicated_index = 0  # the other voters' part of a majority has the log up to here
        self._term_started_at = 0
        self._heartbeat_at: float = arguments["now"]
        self._notice_at = inf
        self._deferred_until = inf
        self._deferred_from = 0  # the index at which the deferral began
        self._extended_until = 0.0  # the limit for extending it
        self._appended_at = -inf
        self._stream_interval = 0.0  # between the last two client entries, or 0 outside a stream
        super().__init__(**arguments)

    def progress(self) -> dict[str, ReplicationProgress]:
        """Return the replication progress of each peer; empty unless this node leads."""
        return self._progress

    @property
    def ready_to_lead(self) -> bool:
        """Whether this node leads and has applied its term's first entry, and so all older ones."""
        return self.is_leader and self.applied_index >= self._term_started_at

    @property
    def read_round(self) -> int:
        """The number of this term's newest round of reads, which peers echo."""
        return self._rounds.number

    def receive_part(self, now: float, sender: str) -> None:
        super().receive_part(now, sender)
        if sender in self._progress:
            self._on_peer_response(now, self._progress[sender], match=None)

    def compensate_stall(self, now: float, stalled: float) -> None:
        super().compensate_stall(now, stalled)
        for progress in self._progress.values():
            # A part of each stall counts, or a leader that always stalls would never step down.
            progress.active_at += stalled - self.timing.heartbeat

    def silent_peers(self, seconds: float) -> list[str]:
        """Return the peers that this leader has lost, or has not heard for so long."""
        return [
            name
            for name, progress in self._progress.items()
            if not self._connected.get(name) or progress.active_at < self._now - seconds
        ]

    def is_responsive(self, name: str) -> bool:
        """Return whether a peer responded to this leader within an election timeout."""
        return self._now - self._progress[name].heard_at < self._response_timeout()

    def _response_timeout(self) -> float:
        return self.timing.election_max + max(self._stall, self._peer_stall)

    def has_caught_up(self, name: str) -> bool:
        """Return whether a peer is known to have nearly all of this leader's log."""
        progress = self._progress[name]
        lag = self.log.last.index - progress.match
        return not (progress.snapshotting or progress.probing) and lag <= CATCH_UP_ENTRIES_MAX

    def _on_elected(self, now: float) -> None:
        self._term_started_at = self.log.last.index
        self._track_peers(self.log.last.index)
        self._heartbeat_at = now
        self._rounds = ReadRounds()

    def _on_deposed(self, now: float) -> None:
        self._progress = {}
        self.before_fsync.clear()
        self._rounds.fail()
        self.needs_tick = True  # to cancel snapshot transfers

    def _configuration_changed(self) -> None:
        super()._configuration_changed()
        if self.is_leader:
            self._track_peers(self.log.last.index + 1)
            self._confirm_reads()  # a smaller quorum may have echoed their round already

    def _track_peers(self, next_index: int) -> None:
        """Keep the progress of exactly the other members."""
        known, self._progress = self._progress, {}
        for name in (member.name for member in self.members.members if member.name != self.name):
            if name not in known:
                known[name] = ReplicationProgress(next_index, self._connected.get(name, False))
                known[name].active_at = self._now
            self._progress[name] = known[name]
        self._voters = [self._progress[name] for name in self.members.voters if name != self.name]
        self._update_replicated_index()
        self._on_peers_changed()

    def _on_peers_changed(self) -> None:
        """Serve every peer in the next step, because the majority may need other ones now."""
        self._end_deferral()
        self.needs_tick = True

    # --- timers ---

    def _tick_leader(self, now: float) -> None:
        """Check the quorum (thesis §6.2), and send heartbeats and whatever was held back."""
        active = sum(peer.active_at > now - self.timing.election_max for peer in self._voters)
        if active + 1 < self.members.quorum:
            self._step_down(now)
            return
        is_heartbeat = now >= self._heartbeat_at
        if is_heartbeat:
            self._heartbeat_at = now + self.timing.heartbeat
            self._update_quorum_fsync(now)
        if now >= self._deferred_until:
            self._end_deferral()
        notice_at = self._notice_at
        self._replicate(now, is_heartbeat)
        self._announce_commit(now, notice_at)

    def _update_quorum_fsync(self, now: float) -> None:
        active_since = now - self.timing.election_max
        fsyncs = sorted(peer.fsync_s for peer in self._voters if peer.active_at > active_since)
        self._quorum_fsync_s = max([self.fsync_s, *fsyncs[: self.members.quorum - 1]])
        self._has_fast_majority = bisect_left(fsyncs, STALL_MAX_S) >= self.members.quorum

    @property
    def is_quorum_slow(self) -> bool:
        """Whether every commit waits for the longest fsync that nodes report, or a longer one.

        It is false on a leader that a faster majority could replace.
        """
        if self.leader is None or (self.is_leader and self._has_fast_majority):
            return False
        return self._quorum_fsync_s >= STALL_MAX_S

    # --- sending ---

    def _replicate(self, now: float, is_heartbeat: bool) -> None:
        """Send each peer its next entries, or else a heartbeat if one is due. Hot path."""
        if is_heartbeat:
            self.clock.tick(now)
            self._end_deferral()
        # Entries may be sent before the fsync (thesis §10.2.1), but not after a new term or vote.
        queue = self.after_fsync if self.log.term_dirty else self.before_fsync
        last_index = self.log.last.index
        batches: dict[_Position, _Batch | None] = {}
        for name, progress in self._progress.items():
            if progress.can_send(last_index):
                queue.append((name, self._append_message(progress, batches)))
            elif is_heartbeat and progress.connected:
                queue.append((name, self._heartbeat_message(progress)))
        self._notice_at = inf  # these messages have the commit index

    def _announce_commit(self, now: float, due: float) -> None:
        """Send the commit index to the peers that lack it: at `due`, or now if a client of theirs
        waits for it. Hot path."""
        commit, self._notice_at = self.commit_index, inf
        if due == inf:
            due = max(now + COMMIT_NOTICE_S, self._appended_at + 2 * self._stream_interval)
        for name, peer in self._progress.items():
            known = peer.sent_commit
            if peer.is_deferred or known >= commit or known >= peer.match or not peer.connected:
                continue
            if now >= due or known < peer.awaited <= commit or self._is_next_writer(peer):
                self.before_fsync.append((name, {**self._heartbeat_message(peer), "quiet": True}))
            elif not peer.is_idle or self._deferred_until == inf:  # or that timer is soon enough
                self._notice_at = due

    def _is_writer(self, peer: ReplicationProgress) -> bool:
        """Return whether a peer is not idle, and has forwarded one of the latest entries."""
        return not peer.is_idle and peer.awaited > max(0, self.commit_index - WRITER_ENTRIES)

    def _is_next_writer(self, peer: ReplicationProgress) -> bool:
        """Return whether nothing is in flight, so that the next entry may depend on this peer."""
        return self._is_writer(peer) and self.commit_index == self.log.last.index

    def _record_append(self, now: float, operations: int) -> None:
        """Record a client entry, and begin or end a deferral. Hot path.

        The entries of one step are full, so they do not count as a stream.
        """
        interval, self._appended_at = now - self._appended_at, now
        is_stream = 0 < interval <= operations * STREAM_S and interval <= STREAM_ENTRY_S
        self._stream_interval = interval if is_stream else 0.0
        until = now + max(DEFER_S, DEFER_INTERVALS * interval)
        if self._deferred_until == inf:
            if is_stream:
                self._defer_peers(now, until)
            return
        # A deferral is running. Extend it if that is allowed and all earlier entries are committed.
        if until < self._extended_until and self.commit_index + 1 == self.log.last.index:
            self._deferred_until = until
        if (
            not is_stream
            or now + interval >= self._deferred_until
            or self.log.last.index - self._deferred_from >= DEFERRED_ENTRIES_MAX
        ):
            self._end_deferral()

    def _defer_peers(self, now: float, until: float) -> None:
        """Hold back the new entries of the peers that the majority does not need.

        The voters that are furthest ahead form the majority. When the wait ends, all peers get the
        newest entry together, so a faster one takes the place of a slow or failed one.
        """
        voters, self._deferred_from = self.members.voters, self.log.last.index
        self._extended_until = now + DEFER_IDLE_S
        ranked = sorted(
            (name in voters, max(peer.match, peer.awaited), name)
            for name, peer in self._progress.items()
            if peer.connected and not peer.probing
        )
        for _, _, name in ranked[: max(0, len(ranked) - self.members.quorum + 1)]:
            peer = self._progress[name]
            is_waiting = peer.awaited > peer.sent_commit or self._is_writer(peer)
            if not is_waiting and peer.next == self._deferred_from:
                peer.is_deferred = True
                self._deferred_until = until
                if not peer.is_idle:
                    self._extended_until = now

    def _end_deferral(self) -> None:
        self._deferred_until = inf
        for progress in self._progress.values():
            progress.is_deferred = False

    def _heartbeat_message(self, progress: ReplicationProgress) -> Message:
        """Return a message without entries that commits what the peer is known to have."""
        progress.sent_commit = min(self.commit_index, progress.match)
        message = self._base_message(progress.flight, progress.sent_commit)
        if progress.snapshotting:  # that commit index hides from the peer how far it lags
            message["needs_snapshot"] = True
        return message

    def _base_message(self, flight: int, commit_index: int) -> Message:
        return {
            "type": "append_entries",
            "term": self.term,
            "commit_index": commit_index,
            "flight": flight,
            "round": self._rounds.number,
            "stall": self._stall,
            "fsync": self._quorum_fsync_s,
            "wall": self.clock.steady_now(self._now),
            "elapsed": self.clock.elapsed_ms,
        }

    def _append_message(
        self, progress: ReplicationProgress, batches: dict[_Position, _Batch | None]
    ) -> Message:
        """Return a peer's next batch. Peers at one position share a message, encoded once."""
        position = (progress.next, progress.flight, progress.probing)
        if position not in batches:
            batches[position] = self._make_batch(*position)
        batch = batches[position]
        if batch is None:
            # The peer's next entry was compacted, so it needs a snapshot (§7).
            self.require_snapshot(progress)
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
        size = sum(map(len, map(_command_of, entries)))
        return message, previous.index + len(entries), size

    # --- responses ---

    def _receive_append_reply(self, now: float, sender: str, message: Message) -> None:
        """Advance a peer's progress, the commit index and the rounds of reads. Hot path."""
        if message["term"] > self.term:
            self._adopt_term(now, message["term"])
            return
        progress = self._progress.get(sender)
        if progress is None or message["term"] < self.term:
            return  # ignore replies from an old term or a removed node
        match, progress.is_idle = message["match"], message.get("idle") is True
        self._on_peer_response(now, progress, match)
        self._peer_stall = max(message["stall"], self._peer_stall * 0.9)
        if now >= progress.clock_read_at + self.timing.heartbeat * REFRESH_SHARE:
            progress.clock_read_at = now
            progress.fsync_s = message["fsync"]
            progress.stall_s = message["stall"]
            self.clock.observe(sender, message["wall"], now)
        if message["round"] > progress.round:
            progress.round = message["round"]
            self._confirm_reads()
        if message["reset_to"] is not None and message["flight"] == progress.flight:
            progress.restart(message["reset_to"])
            self._on_peers_changed()
        elif match is not None:
            if progress.can_send(self.log.last.index):  # it is catching up
                self.before_fsync.append((sender, self._append_message(progress, {})))
            self._announce_commit(now, self._notice_at)

    def _on_peer_response(
        self, now: float, progress: ReplicationProgress, match: int | None
    ) -> None:
        """Record a peer's response, and its match index if it sent one."""
        progress.heard_at = now
        progress.active_at = now + max(self._stall, self._peer_stall)
        if match is not None:
            progress.acknowledged(match)
            if match > self._replicated_index:
                self._update_replicated_index()
                self._advance_commit()

    def _update_replicated_index(self) -> None:
        """Find the highest index that enough other voters have for a majority with this node."""
        needed = self.members.quorum - 1
        matches = sorted(map(_match_of, self._voters))
        self._replicated_index = matches[-needed] if needed else NUMBER_MAX

    def _advance_commit(self) -> None:
        """Apply the commit rule: a majority has persisted an entry of this term (§5.4.2).

        The leader's own copy counts only after its fsync (thesis §10.2.1).
        """
        index = min(self._replicated_index, self.log.persisted_index)
        if index > self.commit_index and index >= self._term_started_at:
            self.commit_index = index

    # --- snapshots: raft/snapshot.py moves the bytes ---

    def needed_index(self) -> int:
        """Return the index after which connected peers still need the log.

        Compacting further would make a peer with a slow snapshot transfer need one snapshot after
        another.
        """
        connected = [p.needed_index for p in self.progress().values() if p.connected]
        return min(connected, default=self.log.last.index)

    def require_snapshot(self, progress: ReplicationProgress) -> None:
        """Send a peer no entries until it has installed a snapshot."""
        progress.snapshotting = self.needs_tick = True
        progress.snapshot_from = self.applied_index

    def snapshots_due(self) -> list[str]:
        """Return the peers that need entries which have been compacted."""
        return [n for n, p in self.progress().items() if p.snapshotting and p.connected]

    def on_snapshot_reply(self, now: float, name: str, installed_index: int | None) -> None:
        """Record a peer's reply to a chunk. An index means that it installed the snapshot."""
        progress = self.progress().get(name)
        if progress is None:
            return
        self._on_peer_response(now, progress, installed_index)
        if installed_index is not None:
            progress.snapshotting = False
            progress.restart(installed_index + 1)
            self._on_peers_changed()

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
