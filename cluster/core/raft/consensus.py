"""A node's role, and the follower's side of replication. Sans-IO and synchronous.

PySyncObj decides terms, votes and elections (`election.py`). This module adds pre-vote, leader
stickiness and the append rule, and keeps the configuration in step with the log.
Section numbers refer to the Raft paper, or with "thesis" to Ongaro's dissertation.

Every call passes `now` in monotonic seconds. `core.py` adds what happens within a term. The leader
*stamps* each entry: it writes the cluster's clocks (`clock.py`) into the entry's header.

A node is a *copy* if its data directory was copied. It may have forgotten votes and entries, so it
counts toward no majority until a leader has confirmed it (copies.py).
"""

from random import Random
from typing import Any, NamedTuple

import msgpack

from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.copies import Confirmation
from cluster.core.raft.election import Election
from cluster.core.raft.entry_format import member_rows
from cluster.core.raft.log import ForgottenEntries, LogEntry, LogStore
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import STALL_MAX_S, Message

REGULAR, NO_OP, MEMBERSHIP = b"\x00", b"\x01", b"\x02"
HEADER_VERSION = 1
REFRESH_SHARE = 0.2
"""Between messages with entries, the election timer and the clocks are refreshed only after this
share of a heartbeat interval."""
STORE_CLOCK_EVERY_S = 0.1
"""How often a node checks whether its wall clock has moved against the steady clock."""
STALLS_COMPENSATED_MAX = 2
"""The limit on stalls that extend one election timeout. A node reads its sockets between stalls, so
after that the leader is really silent. Without a limit, late timers would prevent all elections."""
CLOCK_NOTE = "clock_ms"
"""The key under which the log stores the clock difference for the next start (clock.py)."""


class RaftTiming(NamedTuple):
    """Seconds. Heartbeats must fit several times into the shortest election timeout."""

    heartbeat: float = 0.05
    election_min: float = 0.3
    election_max: float = 0.6


class Consensus:
    """The term, the role and the log of one node. Use it through `Core`."""

    def __init__(
        self,
        *,
        name: str,
        uid: str,
        log: LogStore,
        applied_index: int,
        members: Membership,
        clock: ClusterClock,
        random: Random,
        timing: RaftTiming,
        now: float,
        is_copy: bool = False,
    ) -> None:
        self.name = name
        # Set while the node's data is a copy that no leader has confirmed; see copies.py.
        self.copy = Confirmation() if is_copy else None
        self.uid = uid
        self.log = log
        self.clock = clock
        self.timing = timing
        self._random = random
        self._now = now  # of the current call
        self.after_fsync: list[tuple[str, Message]] = []  # the caller sends and clears them
        self._election = Election(name, log, self._send_for_election)
        self.term = self._election.term
        self.is_leader = False
        self.is_idle = False  # nothing waits for this follower's state; the driver sets it
        self.needs_snapshot = False  # according to the leader
        # Only a hint; a linearizable read is needed to confirm it.
        self.leader: str | None = None
        # Not stored: the state's applied index is a lower bound for the commit index.
        self.commit_index = self.applied_index = max(applied_index, log.first.index)
        # The active configuration is that of the newest membership entry in the log. Its index
        # shows which of two configurations is newer.
        self.members_index, self.members = applied_index, members
        self._configurations = [(applied_index, members)]  # from the applied one to the active one
        self._transfer_election = False
        self._votes: dict[str, int] = {}  # voter -> the term in which its vote was counted
        self._is_unanimous = False  # this node's election needs the votes of all voters
        self._pre_votes: dict[str, bool] | None = None  # voter -> whether it is not a copy
        self._leader_heard_at = self._refresh_at = float("-inf")
        # Seconds that a recent slow fsync took here, and on peers. Timeouts grow by the larger.
        self._stall = 0.0
        self._peer_stall = 0.0
        # For admission (ADR 0088): a usual fsync here, and in the leader's fastest majority.
        self.fsync_s = 0.0  # the driver sets it
        self._quorum_fsync_s = 0.0
        self._has_fast_majority = False  # among this leader's followers
        self._compensated_stalls = 0  # of the current election timeout
        self._stall_until = self._clock_stored_at = now
        self._stamp_floor = (0, 0)  # the applied state's clocks, kept current by the caller
        self._restart_election_timer(now)
        for entry in log.slice(self.applied_index + 1, len(log), 1 << 62):
            if entry.command.startswith(MEMBERSHIP):
                self._activate_configuration(entry)

    @property
    def is_candidate(self) -> bool:
        return self._election.is_candidate

    @property
    def commit_fsync_s(self) -> float:
        """The usual fsync of the slowest disk that a write through this node has to wait for."""
        return max(self.fsync_s, self._quorum_fsync_s)

    def receive_part(self, now: float, sender: str) -> None:
        """Count a part of a message, or of a snapshot, as a sign of life.

        Heartbeats and their replies wait behind it, on a slow link for longer than an election
        timeout. This only delays elections: it acknowledges no entry and confirms no read.
        """
        if sender == self.leader and now >= self._leader_heard_at + self.timing.heartbeat:
            self._leader_heard_at = now
            self._restart_election_timer(now)
            self._acknowledge(sender, {"term": self.term, "flight": 0, "round": 0})

    def compensate_stall(self, now: float, stalled: float) -> None:
        """Extend the timeouts, because this process could not receive for `stalled` seconds.

        Call it before receiving the delayed messages, so that they count as received now.
        """
        if self._compensated_stalls >= STALLS_COMPENSATED_MAX:
            return
        self._compensated_stalls += 1
        self._leader_heard_at += stalled
        self._election_deadline += stalled
        if self._election_deadline < now + self.timing.election_min:
            # Randomize again, so that nodes that were paused together do not all campaign at once.
            self._draw_election_deadline(now)

    def _run_periodic(self, now: float) -> None:
        """Forget an old slow fsync, and store the clock for the next start."""
        if now > self._stall_until:
            self._stall = 0.0
        if now > self._clock_stored_at + STORE_CLOCK_EVERY_S:
            self._clock_stored_at = now
            offset_ms = self.clock.offset_to_store(now)
            if offset_ms is not None:
                self.log.set_meta(CLOCK_NOTE, offset_ms)

    def send(self, to: str, message: Message) -> None:
        """Queue a message to be sent after the fsync."""
        self.after_fsync.append((to, message))

    # --- callbacks that subclasses override ---

    def _on_elected(self, now: float) -> None:
        """Called when this node has won an election and appended the term's first entry."""

    def _on_deposed(self, now: float) -> None:
        """Called when this node stops being the leader."""

    def _leader_changed(self, previous: str | None, now: float) -> None:
        """Called when the known leader changes, possibly to None."""

    def _configuration_changed(self) -> None:
        """Called when a configuration was appended or rolled back."""
        self.members_index, self.members = self._configurations[-1]

    # --- the log changes ---

    def _add_entry(self, command: bytes, term: int) -> int:
        """Append an entry to the log, and return its index."""
        index = self.log.last.index + 1
        entry = tuple.__new__(LogEntry, (command, index, term))  # faster than its constructor
        self.log.append(entry)
        if command[:1] == MEMBERSHIP:
            self._activate_configuration(entry)
        return index

    def _activate_configuration(self, entry: LogEntry) -> None:
        """Use a configuration as soon as it is in the log (thesis §4.1)."""
        while len(self._configurations) > 1 and self._configurations[1][0] <= self.applied_index:
            del self._configurations[0]
        members = Membership.decode(member_rows(entry.command[1:]))
        self._configurations.append((entry.index, members))
        self._configuration_changed()

    def _truncate(self, index: int) -> None:
        """Remove the entries from `index` on, which conflict with the leader's (§5.3)."""
        if index <= self.commit_index:
            raise AssertionError(f"truncation at {index}, committed is {self.commit_index}")
        self.log.truncate(index)
        while self.members_index >= index and len(self._configurations) > 1:
            self._configurations.pop()
            # Callers detect a change by identity. One that has not seen the removed configuration
            # must still check its peers again, because it may have accepted a wiped node under it.
            restored_index, restored = self._configurations[-1]
            self._configurations[-1] = restored_index, Membership(restored.members)
            self._configuration_changed()

    def _jump_to(self, index: int, term: int, members: Membership) -> None:
        """Restart the log at the last entry of an installed snapshot."""
        self.log.reset(LogEntry(b"", index, term))
        self.commit_index = self.applied_index = index
        self._configurations = [(index, members)]
        self._configuration_changed()

    def _newest_stamp(self) -> tuple[int, int]:
        """Return the clocks of the newest stamped entry, committed or not, or else the state's."""
        index = self.log.last.index
        while (entry := self.log.get(index)) is not None:
            if len(entry.command) > 1:
                _, steady, elapsed, *_ = _header(entry.command)
                steady_min, elapsed_min = self._stamp_floor
                return max(steady, steady_min), max(elapsed, elapsed_min)
            index -= 1
        return self._stamp_floor

    # --- elections ---

    def term_persisted(self, now: float, seconds: float) -> None:
        """Record that a thread has stored a term or a vote. The election only starts now."""
        self._restart_election_timer(now)
        if self.is_candidate and seconds > STALL_MAX_S:
            # A voter may be as slow, and may first have to finish another commit.
            self._election_deadline += 2 * seconds

    def _restart_election_timer(self, now: float) -> None:
        self._compensated_stalls = 0
        self._draw_election_deadline(now)

    def _draw_election_deadline(self, now: float) -> None:
        timeout = self._random.uniform(self.timing.election_min, self.timing.election_max)
        self._election_deadline = now + timeout + max(self._stall, self._peer_stall)

    def _can_campaign(self) -> bool:
        member = self.members.get(self.name)
        return member is not None and member.role == "voter" and member.uid == self.uid

    def _start_pre_vote(self, now: float) -> None:
        """Check that an election can be won before raising any node's term (thesis §9.6)."""
        self._restart_election_timer(now)
        self._set_leader(None, now)
        self._pre_votes = {self.name: self.copy is None}
        if self._campaign_if_supported(now, self._pre_votes):
            return
        last = self.log.last
        for voter in self.members.voters:
            if voter != self.name:
                position = {"last_log_index": last.index, "last_log_term": last.term}
                self.send(voter, {"type": "pre_vote", "term": self.term + 1, **position})

    def _campaign_if_supported(self, now: float, pre_votes: dict[str, bool]) -> bool:
        """Campaign with the pre-votes of a majority that has no copy in it, or else of all voters.

        The winner of a unanimous election has all that any voter still has, so copies may vote in
        it. Otherwise a cluster could not start after all its nodes have moved to new disks.
        """
        originals = [voter for voter, is_original in pre_votes.items() if is_original]
        has_majority = self.copy is None and self.members.is_quorum(originals)
        if not (has_majority or all(voter in pre_votes for voter in self.members.voters)):
            return False
        self._campaign(now, transfer=False, unanimous=not has_majority)
        return True

    def _campaign(self, now: float, transfer: bool, unanimous: bool = False) -> None:
        self._pre_votes = None
        self._is_unanimous = unanimous or self.copy is not None
        self._transfer_election = transfer
        self._restart_election_timer(now)
        has_won = self._election.campaign(v for v in self.members.voters if v != self.name)
        self.term = self._election.term
        self._refresh_at = float("-inf")
        if has_won:
            self._lead(now)

    def _send_for_election(self, to: str, message: Message) -> None:
        """Complete and queue PySyncObj's request for a vote, or its vote."""
        if message["type"] == "request_vote":
            message["transfer"] = self._transfer_election
            if self._is_unanimous:
                message["unanimous"] = True
        else:
            if self.copy is not None:  # if this candidate wins, no voter knows a newer term
                self.copy = Confirmation(message["term"], to)
                self.copy.is_trusted = True
            self._restart_election_timer(self._now)
            message.update(self._clock_fields())
        self.send(to, message)

    def _receive_pre_vote(self, now: float, sender: str, message: Message) -> None:
        last = self.log.last
        current = (message["last_log_term"], message["last_log_index"]) >= (last.term, last.index)
        granted = message["term"] > self.term and current and not self._leader_is_alive(now)
        reply = {"type": "pre_vote_reply", "term": self.term, "for": message["term"]}
        if granted and self.copy is not None:
            granted, reply["if_unanimous"] = False, True
        self.send(sender, {**reply, "granted": granted, **self._clock_fields()})

    def _clock_fields(self) -> Message:
        """Return a voter's clocks for a candidate: `wall` is its own wall clock, and `shown` is its
        estimate of the cluster's steady clock, from which a new leader continues."""
        return {"wall": self.clock.wall_ms(), "shown": self.clock.claim(self._now)}

    def _receive_pre_vote_reply(self, now: float, sender: str, message: Message) -> None:
        self.clock.observe(sender, message["wall"], now, message.get("shown"))
        if message["term"] > self.term:
            self._adopt_term(now, message["term"])
        elif self._pre_votes is None or message["for"] != self.term + 1 or self.is_leader:
            return
        elif message["granted"] or message.get("if_unanimous") is True:
            self._pre_votes[sender] = message["granted"]
            if self._can_campaign():
                self._campaign_if_supported(now, self._pre_votes)

    def _leader_is_alive(self, now: float) -> bool:
        """Leader stickiness (thesis §4.2.3): a node that hears from a leader grants no vote."""
        return self.is_leader or now - self._leader_heard_at < self.timing.election_min

    def _receive_request_vote(self, now: float, sender: str, message: Message) -> None:
        if self._leader_is_alive(now) and not message["transfer"]:
            return
        if message["term"] > self.term:
            self._adopt_term(now, message["term"])
        if self.copy is None or message.get("unanimous") is True:
            self._election.receive(sender, message)

    def _receive_response_vote(self, now: float, sender: str, message: Message) -> None:
        # a vote counts once, from a voter, for this term
        self.clock.observe(sender, message["wall"], now, message.get("shown"))
        counted = self._votes.get(sender) == message["term"]
        if message["term"] == self.term and sender in self.members.voters and not counted:
            self._votes[sender] = self.term
            votes = [sender]
            if self._is_unanimous:  # PySyncObj is content with a majority, so it gets all or none
                votes = [voter for voter in self.members.voters if voter != self.name]
                if any(self._votes.get(voter) != self.term for voter in votes):
                    return
            if any(self._election.receive(voter, message) for voter in votes):
                self._lead(now)

    def _lead(self, now: float) -> None:
        """Begin a term with a no-op (§8), which names the leader for the `leader_elected` event."""
        self.is_leader = True
        self._pre_votes = self.copy = None
        self.clock.lead(now, self.term, *self._newest_stamp(), self.log.last.term)
        voters, learners = list(self.members.voters), list(self.members.learners)
        self._add_entry(NO_OP + self._stamped(self.name, voters, learners), self.term)
        self._set_leader(self.name, now)
        self._on_elected(now)

    def _stamped(self, *fields: object, version: int = HEADER_VERSION) -> bytes:
        steady, elapsed = self.clock.stamp(self._now, self.members.voters)
        return bytes(msgpack.packb([version, steady, elapsed, *fields]))

    def _adopt_term(self, now: float, term: int) -> None:
        """Become a follower in this term or a later one (Fig. 2, rules for all servers)."""
        self._election.follow(term)
        self.term = term
        self._pre_votes = None
        if self.is_leader:
            self._step_down(now)
        else:
            self._set_leader(None, now)

    def _step_down(self, now: float) -> None:
        self.is_leader = False
        self._restart_election_timer(now)
        self._set_leader(None, now)
        self._on_deposed(now)

    def _set_leader(self, leader: str | None, now: float) -> None:
        previous, self.leader = self.leader, leader
        if previous != leader:
            self._leader_changed(previous, now)

    # --- the append rule, follower side ---

    def _receive_append_entries(self, now: float, sender: str, message: Message) -> None:
        """Handle entries or a heartbeat. Hot path."""
        term = message["term"]
        if term < self.term:
            # Our term deposes the sender (§5.1). It may lead again by the time it gets this, so do
            # not echo its old read round, which proves nothing in the new term.
            self._acknowledge(sender, {**message, "round": 0})
        elif "prevLogIdx" in message:
            if now >= self._refresh_at or term != self.term or sender != self.leader:
                self._follow(now, sender, message)
            self._append(sender, message)
        else:
            self._follow(now, sender, message)
            # A heartbeat only commits entries that the leader knows we have.
            if message["commit_index"] > self.log.last.index:
                raise ForgottenEntries(message["commit_index"], self.log.last.index)
            if self.copy is not None and self.copy.match is None:  # it may have other entries
                self.copy.acknowledged = max(self.copy.acknowledged, message["commit_index"])
            else:
                self.commit_index = max(self.commit_index, message["commit_index"])
            if "quiet" not in message:  # a quiet heartbeat only announces a commit
                self._acknowledge(sender, message)

    def _follow(self, now: float, leader: str, message: Message) -> None:
        """Accept the sender as the leader, follow its clocks, and restart the election timer."""
        term = message["term"]
        if self.is_leader and term == self.term:
            raise AssertionError(f"{leader} and {self.name} both lead term {term}")
        if term != self.term or leader != self.leader or self.is_candidate:
            self._adopt_term(now, term)
            self._set_leader(leader, now)
        self._leader_heard_at = now
        self._refresh_at = now + self.timing.heartbeat * REFRESH_SHARE
        self.needs_snapshot = "needs_snapshot" in message
        self._peer_stall = message["stall"]
        self._quorum_fsync_s = message["fsync"]
        self.clock.follow(message["wall"], now, term, message["elapsed"])
        self._run_periodic(now)
        self._restart_election_timer(now)
        if self.copy is not None and (self.copy.term, self.copy.leader) != (term, leader):
            self.copy = Confirmation(term, leader)

    def _append(self, sender: str, message: Message) -> None:
        """Apply the append rule (§5.3), and acknowledge or reject the entries."""
        log, index = self.log, message["prevLogIdx"]
        if index > self.commit_index:  # committed entries match (§5.4)
            previous = log.get(index)
            if previous is None or previous.term != message["prevLogTerm"]:
                if self.copy is not None and index <= self.copy.acknowledged:
                    # The leader would never go back this far. The next start notices the loss
                    # only by an index beyond the log.
                    raise ForgottenEntries(log.last.index + 1, index - 1)
                self._acknowledge(sender, message, reset_to=self._conflict_hint(index))
                return
        for command, index, term in message["entries"]:
            if index <= log.last.index:
                # A message may be a repetition, so only a conflict removes entries.
                known = log.get(index) if index > self.commit_index else None
                if known is None or known.term == term:
                    continue
                self._truncate(index)
            self._add_entry(command, term)
        # The message has verified the log only up to its last entry.
        self.commit_index = max(self.commit_index, min(message["commit_index"], index))
        self._acknowledge(sender, message, index)

    def _conflict_hint(self, previous: int) -> int:
        """Return the index for the leader to try next, skipping the whole conflicting term."""
        mine = self.log.get(previous)
        if mine is None:
            return max(min(self.log.last.index, previous) + 1, self.commit_index + 1)
        index = previous
        while index - 1 > self.commit_index:
            before = self.log.get(index - 1)
            if before is None or before.term != mine.term:
                break
            index -= 1
        return max(index, self.commit_index + 1)

    def _acknowledge(
        self, to: str, message: Message, match: int | None = None, reset_to: int | None = None
    ) -> None:
        """Reply with our term, so that stale replies are ignored, and echo two counters.

        `flight` counts the leader's rewinds and reconnects for this follower (`replication.py`).
        `round` identifies the heartbeats that confirm its leadership for linearizable reads.
        """
        reply = {
            "type": "append_reply",
            "term": self.term,
            "match": match,
            "reset_to": reset_to,
            "flight": message["flight"],
            "round": message["round"],
            "wall": self.clock.wall_ms(),
            "stall": self._stall,
            "fsync": self.fsync_s,
            "idle": self.is_idle,
        }
        if self.copy is None or message["term"] < self.term:
            self.send(to, reply)
        else:
            self._reply_as_copy(self.copy, to, reply)

    def _reply_as_copy(self, copy: Confirmation, leader: str, reply: Message) -> None:
        copy.record_reply(reply)
        if copy.is_trusted:
            self.send(leader, reply)
        if copy.is_complete:
            self._election.use_up_vote(leader)  # it may have forgotten a vote in this term
            self.copy = None


def _header(command: bytes) -> list[Any]:
    """Return `[version, steady_ms, elapsed_ms]` of a stamped command without decoding the rest."""
    unpacker = msgpack.Unpacker()
    unpacker.feed(command[1:64])
    unpacker.read_array_header()
    return [unpacker.unpack() for _ in range(3)]
