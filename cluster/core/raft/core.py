"""One node's Raft: consensus plus the work within a term. Sans-IO and synchronous.

`Core` inherits elections and the follower's side from consensus.py, and replication from leader.py.
It adds proposals, which it batches into entries, linearizable reads (ReadIndex), and changes of
members and leadership. A follower forwards its proposals and reads to the leader.

In each step, driver.py calls `receive` for each message, `tick` if a timer is due, and then
`start_requests`. It then sends, persists and applies what they have produced. `self.copy` is set
while the data directory is a copy that no leader has confirmed yet (copies.py).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from cluster.core.raft import member_changes
from cluster.core.raft.batch_delay import BatchDelay
from cluster.core.raft.consensus import MEMBERSHIP, REGULAR
from cluster.core.raft.disk_latency import STALL_REMEMBERED_S
from cluster.core.raft.entry_format import SERVED_MIN, VERSION, seal
from cluster.core.raft.leader import Replicator
from cluster.core.raft.log import LogEntry
from cluster.core.raft.membership import Change, Membership
from cluster.core.raft.messages import STALL_MAX_S, Message
from cluster.core.raft.proposals import Done, Forwarded, Proposal, Proposals, overloaded
from cluster.core.raft.versions import EntryVersions, Support
from tremula.errors import LeaderChanged, NoLeader, NotLeader, Rejected

ReadDone = Callable[[object], None]
"""Called once: with None when the local state is fresh enough, or with a TremulaError."""

UNAPPLIED_ENTRIES_MAX = 512
"""With this many unapplied entries the leader stops appending, and proposals accumulate."""
STEP_BYTES_MAX = 4 << 20
"""The leader appends at most this much per step, since one fsync must write it all."""


class Bounds(NamedTuple):
    """Size limits for an entry and a message, so that a step is much shorter than a heartbeat."""

    entry_operations_max: int = 1000
    entry_bytes_max: int = 64 << 10
    snapshot_chunk_bytes: int = 256 << 10


@dataclass(slots=True)
class _Transfer:
    """A leadership transfer. It lasts until the next leader is known, or until its deadline."""

    target: str
    deadline: float
    done: Done
    is_sent: bool = False  # the target was told to campaign


class Core(Replicator):
    """See the module docstring for the call order. Every callback is called exactly once."""

    def __init__(
        self, *, bounds: Bounds | None = None, held_version: int | None = None, **arguments: Any
    ) -> None:
        now: float = arguments["now"]
        self.bounds = bounds or Bounds()
        weigh = arguments.pop("weigh", len)  # only the state machine knows what is costly
        self.proposals = Proposals(arguments["random"].getrandbits(48), weigh)
        self._leaderless_since = now
        self._batch_delay = BatchDelay()
        self.new_reads: list[ReadDone] = []
        self._forwarded_reads: dict[int, tuple[str, list[ReadDone]]] = {}
        # Ids start at a random value: a peer may still respond to those of the last process.
        self._read_request_id: int = arguments["random"].getrandbits(48)
        self.confirmed_reads: list[tuple[int, ReadDone]] = []
        self._postponed_reads: list[ReadDone] = []  # sent to a node that no longer leads
        self._transfer: _Transfer | None = None
        self.versions = EntryVersions(held_version)
        self._has_yielded = False  # it stepped down because of `outdated_holders`
        self.handlers: dict[str, Callable[[float, str, Message], None]] = {
            "append_entries": self._receive_append_entries,
            "append_reply": self._receive_append_reply,
            "request_vote": self._receive_request_vote,
            "response_vote": self._receive_response_vote,
            "pre_vote": self._receive_pre_vote,
            "pre_vote_reply": self._receive_pre_vote_reply,
            "timeout_now": self._receive_timeout_now,
            "forward": self._receive_forward,
            "forward_reply": self._receive_forward_reply,
            "read_index": self._receive_read_index,
            "read_index_reply": self._receive_read_index_reply,
            "release": self._receive_release,
        }
        super().__init__(**arguments)
        self.clock.estimate_from_stored(now)

    # --- public interface ---

    @property
    def role(self) -> str:
        """leader | candidate | follower | learner | outsider (not in the configuration)."""
        member = self.members.get(self.name)
        if self.is_leader:
            return "leader"
        if member is None or member.uid != self.uid:
            return "outsider"
        if member.role == "learner":
            return "learner"
        return "candidate" if self.is_candidate else "follower"

    def is_connected(self, name: str) -> bool:
        """Return whether this node has a connection to a peer."""
        return self._connected.get(name, False)

    def no_leader(self) -> NoLeader:
        """Return the error for a request that needs a leader while there is none."""
        voters = self.members.voters
        reached = [name for name in voters if name == self.name or self._connected.get(name)]
        return NoLeader(len(reached), len(voters))

    def outdated_holders(self) -> list[str]:
        """Return the members that hold an entry version which this release does not write."""
        if self.versions.agreed >= SERVED_MIN:  # hot path
            return []
        names = [member.name for member in self.members.members]
        return self.versions.outdated_holders(self.name, names)

    def deadline(self) -> float:
        """Return the latest monotonic time at which `tick` must be called."""
        if self.is_leader:
            due = min(self._heartbeat_at, self._notice_at, self._deferred_until)
            if self._batch_delay.deadline > self._now:  # otherwise the delay is already over
                due = min(due, self._batch_delay.deadline)
        else:
            due = self._follower_deadline()
        return due if self._transfer is None else min(due, self._transfer.deadline)

    def _follower_deadline(self) -> float:
        watching = self.leader is not None or self._can_campaign()
        due = self._election_deadline if watching else float("inf")
        reads = self.new_reads or self.confirmed_reads or self._postponed_reads
        waiting = self.proposals.pending or reads
        if waiting and not self._reachable_leader():
            due = min(due, self._leaderless_since + self.timing.election_max)
        return due

    def receive(self, now: float, sender: str, message: Message) -> None:
        """Handle a peer's message. Unknown types come from newer releases and are ignored."""
        handler = self.handlers.get(message["type"])
        if handler is not None:
            self._now = now
            handler(now, sender, message)

    def peer_connected(self, now: float, name: str) -> None:
        """Start over with a new session to `name`; messages in flight on the old one are lost."""
        self._connected[name] = True
        self.send(name, self.versions.own.encode())
        if self.copy is not None and name == self.copy.leader:
            self.copy.request_id = None  # ask again
        progress = self._progress.get(name)
        if progress is not None:
            progress.connected = True
            progress.snapshotting = False
            progress.restart(progress.match + 1 if progress.match else progress.next)
            self._on_peers_changed()

    def peer_disconnected(self, now: float, name: str) -> None:
        """Fail or postpone the requests that were sent to `name`, whose session broke."""
        self._connected[name] = False
        self.versions.forget(name)
        if name in self._progress:
            self._progress[name].connected = False
            self._on_peers_changed()
        if name == self.leader:
            self._leaderless_since = now
            self.proposals.lost_leader(name)
            self._postpone_forwarded_reads(name)
            self._refresh_at = float("-inf")  # the leader's next message then retries the reads

    def delays_append(self, now: float) -> bool:
        """Return whether proposals should wait for more. The first call starts the wait."""
        proposals, bounds = self.proposals, self.bounds
        return (
            self.is_leader
            and (count := len(proposals.pending)) < self._batch_delay.expected
            and count < bounds.entry_operations_max
            and proposals.pending_bytes < bounds.entry_bytes_max
            and self.log.running_commit is None
            and self._batch_delay.should_wait(now, count)
        )

    def has_all_proposals(self) -> bool:
        """Return whether all expected proposals are pending."""
        return self.is_leader and len(self.proposals.pending) >= self._batch_delay.expected

    def read(self, done: ReadDone) -> None:
        """Request a linearizable read: call `done(None)` once the local state is fresh enough."""
        self.new_reads.append(done)

    def persisted(self, now: float, seconds: float) -> None:
        """Record an fsync, and its duration, which peers add to their timeouts."""
        self._now = now
        if seconds >= self._stall or now > self._stall_until:
            self._stall = min(seconds, STALL_MAX_S)
            self._stall_until = now + STALL_REMEMBERED_S
        if self.is_leader and self._replicated_index > self.commit_index:
            # A majority has already acknowledged, so no later reply would announce this commit.
            self._advance_commit()
            self._announce_commit(now, self._notice_at)

    def take_committed(self, count: int, bytes_max: int) -> list[LogEntry]:
        """Return the next committed entries to apply, in order."""
        index = self.applied_index
        ready = min(self.commit_index, self.log.persisted_index) - index
        return self.log.slice(index + 1, min(count, ready), bytes_max) if ready > 0 else []

    def applied(self, entry: LogEntry, results: Sequence[object]) -> None:
        """Record that `entry` is applied, and pass the results to its waiting callers."""
        if entry.index != self.applied_index + 1:
            raise AssertionError(f"applied {entry.index} after {self.applied_index}")
        self.applied_index = entry.index
        self.proposals.applied(entry.index, entry.term, results)

    def serve_reads(self) -> None:
        """Release the confirmed reads whose index is applied."""
        reads, applied = self.confirmed_reads, self.applied_index
        self.confirmed_reads = [read for read in reads if read[0] > applied]
        for index, done in reads:
            if index <= applied:
                done(None)

    def has_waiters(self) -> bool:
        """Return whether a proposal or a read of this node waits for entries to be applied."""
        return bool(self.confirmed_reads or self._forwarded_reads or self.proposals.in_flight)

    def has_work(self, now: float) -> bool:
        """Return whether the next step has work that needs neither a peer nor a timer."""
        if self.needs_tick:
            return True
        if not (self.new_reads or self.proposals.pending):
            return False
        if self.is_leader:
            return bool(self.new_reads) or (not self.delays_append(now) and self._may_append(now))
        return self._reachable_leader() is not None

    def follow_state(
        self, steady_ms: int, elapsed_ms: int, offset_ms: int, entry_version: int
    ) -> None:
        """Record the applied state's clocks (the floor for new stamps), offset and version."""
        self._stamp_floor = (steady_ms, elapsed_ms)
        self.clock.offset_ms = offset_ms
        self.versions.agreed = entry_version

    def installed(self, now: float, index: int, term: int, members: Membership) -> None:
        """Record an installed snapshot (Fig. 13). The entries it skips have unknown outcomes."""
        self._now = now
        self._jump_to(index, term, members)
        self.proposals.skipped(index)

    def tick(self, now: float) -> None:
        """Run the timers that are due."""
        self._now = now
        self._run_periodic(now)
        if self.log.term_dirty and self.log.running_commit is not None:
            self._restart_election_timer(now)  # its peers have not heard of this term or vote yet
        if not self.is_leader and self._election_deadline <= now:
            self._set_leader(None, now)
            if self._can_campaign():
                self._start_pre_vote(now)
        # Only now is its log applied, which may have ended the hold.
        if self.is_leader and self.ready_to_lead and self.outdated_holders():
            self._has_yielded = True
            self._step_down(now)
        if self.is_leader:
            self._tick_leader(now)
        else:
            self._fail_without_leader(now)
            if self._transfer is not None and now >= self._transfer.deadline:
                self._end_transfer(self._transfer, LeaderChanged())  # the target may still win
        self.needs_tick = False

    def start_requests(self, now: float) -> None:
        """Start the requests that are queued, or forward them to the leader. Hot path."""
        self._now = now
        if not self.is_leader:
            if self.proposals.pending or self.new_reads:
                self._forward_requests(now)
            return
        has_entries = self.proposals.pending and self._append_proposals(now)
        has_round = bool(self.new_reads or self._rounds.waiting) and self._open_read_round()
        if has_entries or has_round:
            self._replicate(now, has_round)
        if self._transfer is not None:
            self._drive_transfer(now, self._transfer)

    # --- proposals ---

    def _append_proposals(self, now: float) -> bool:
        """Append the pending proposals, unless they must wait. Return whether any were."""
        if self.delays_append(now):
            return False
        proposals, last = self.proposals, self.log.last
        enough = proposals.pending_bytes - STEP_BYTES_MAX
        while proposals.pending and proposals.pending_bytes > enough and self._may_append(now):
            self._append_entry(now, self._take_proposals())
        return self.log.last is not last

    def _forward_requests(self, now: float) -> None:
        leader = self._reachable_leader()
        if leader is None:
            self._fail_without_leader(now)
            return
        while self.proposals.pending:
            request_id, payloads = self.proposals.forward(leader, self._take_proposals())
            self.send(leader, {"type": "forward", "id": request_id, "payloads": payloads})
        if self.new_reads:
            self._read_request_id += 1
            self._forwarded_reads[self._read_request_id] = (leader, self.new_reads)
            self.new_reads = []
            self.send(leader, {"type": "read_index", "id": self._read_request_id})

    def _fail_without_leader(self, now: float) -> None:
        """Fail the queued requests once no leader has been reachable for an election timeout."""
        if (
            now >= self._leaderless_since + self.timing.election_max
            and not self._reachable_leader()
        ):
            self.proposals.fail_pending(self.no_leader())
            self._fail_reads()

    def _take_proposals(self) -> list[Proposal]:
        return self.proposals.take(self.bounds.entry_operations_max, self.bounds.entry_bytes_max)

    def _reachable_leader(self) -> str | None:
        """Return the leader if this node has a session with it."""
        return self.leader if self.leader is not None and self._connected.get(self.leader) else None

    def _may_append(self, now: float) -> bool:
        return (
            self._transfer is None
            and self.log.running_commit is None  # meanwhile, proposals gather for one entry
            and self.log.last.index - self.applied_index < UNAPPLIED_ENTRIES_MAX
            # Entries that are not applied yet may have raised the version.
            and (self.ready_to_lead or self.versions.newest(self._progress) == VERSION)
            and not self.outdated_holders()
            and self.clock.is_settled(now, self.members.voters)
        )

    def _append_entry(self, now: float, proposals: list[Proposal]) -> None:
        wall, elapsed = self.clock.stamp(now, self.members.voters)
        version = self.versions.newest(self._progress)
        payloads, callers, origins = zip(*proposals, strict=True)
        index = self._add_entry(REGULAR + seal(payloads, wall, elapsed, version), self.term)
        self.proposals.wait(index, self.term, 0, callers)
        self._batch_delay.appended(now, len(proposals), self.proposals.in_flight)
        responded: Forwarded | None = None
        for position, origin in enumerate(origins):
            if origin is not None and origin is not responded:
                responded = origin
                if progress := self._progress.get(origin.peer):
                    progress.awaited, progress.is_deferred = index, False
                placement = {"index": index, "term": self.term, "offset": position}
                self.send(
                    origin.peer, {"type": "forward_reply", "id": origin.bundle_id, **placement}
                )
        self._record_append(now, len(proposals))

    def _receive_release(self, now: float, sender: str, message: Message) -> None:
        self.versions.record(sender, Support.decode(message))

    def _receive_forward(self, now: float, sender: str, message: Message) -> None:
        if not self.is_leader:
            self._refuse(sender, message["id"])
            return
        if self.proposals.is_full(sum(map(len, message["payloads"]))):
            self._refuse(sender, message["id"], overloaded=True)
            return
        origin = Forwarded(sender, message["id"])
        for payload in message["payloads"]:
            self.proposals.add(payload, None, origin)

    def _refuse(self, peer: str, request_id: int, *, overloaded: bool = False) -> None:
        why = {"leader": self.leader, "overloaded": overloaded}
        self.send(peer, {"type": "forward_reply", "id": request_id, **why})

    def _receive_forward_reply(self, now: float, sender: str, message: Message) -> None:
        if "index" in message:
            placement = (message["index"], message["term"], message["offset"])
            self.proposals.placed(message["id"], *placement, self.applied_index)
        elif message["overloaded"]:
            self.proposals.refused(message["id"], overloaded())
        else:
            self.proposals.refused(message["id"], NotLeader(message["leader"]))

    # --- reads ---

    def _open_read_round(self) -> bool:
        """Start a round for the new reads, or return False until this term has a commit."""
        for done in self.new_reads:
            self._rounds.add(partial(self._read_confirmed, done))
        self.new_reads = []
        if self.commit_index < self._term_started_at:
            return False
        self._rounds.open_round(self.commit_index)
        self._confirm_reads()
        return True

    def _fail_reads(self) -> None:
        """Fail all waiting reads, which are safe to retry, because there is no leader.

        Even a confirmed read may wait forever: a removed node gets no more entries.
        """
        waiting = self.new_reads + self._postponed_reads
        waiting += [done for _, done in self.confirmed_reads]
        self.new_reads, self._postponed_reads, self.confirmed_reads = [], [], []
        for done in waiting:
            done(self.no_leader())

    def _read_confirmed(self, done: ReadDone, index: int | None) -> None:
        if index is None:
            self._postponed_reads.append(done)
        else:
            self.confirmed_reads.append((index, done))

    def _retry_reads(self) -> None:
        """Retry the postponed reads now that there is a leader."""
        self.new_reads += self._postponed_reads
        self._postponed_reads = []

    def _follow(self, now: float, leader: str, message: Message) -> None:
        super()._follow(now, leader, message)
        self._retry_reads()
        if self.copy is not None and self.copy.request_id is None:
            self._read_request_id += 1
            self.copy.request_id = self._read_request_id
            self.send(leader, {"type": "read_index", "id": self.copy.request_id})

    def _receive_read_index(self, now: float, sender: str, message: Message) -> None:
        reply = {"type": "read_index_reply", "id": message["id"]}
        if not self.is_leader:
            self.send(sender, {**reply, "index": None})
            return
        self._rounds.add(lambda index: self.send(sender, {**reply, "index": index}))

    def _receive_read_index_reply(self, now: float, sender: str, message: Message) -> None:
        copy = self.copy
        if copy is not None and message["id"] == copy.request_id and message["index"] is not None:
            copy.read_index, copy.is_trusted = message["index"], True
            if copy.withheld is not None:
                self.send(sender, copy.withheld)
                copy.withheld = None
        _, waiting = self._forwarded_reads.pop(message["id"], ("", []))
        for done in waiting:
            self._read_confirmed(done, message["index"])

    def _postpone_forwarded_reads(self, leader: str) -> None:
        for request_id in [
            i for i, (sent_to, _) in self._forwarded_reads.items() if sent_to == leader
        ]:
            self._postponed_reads += self._forwarded_reads.pop(request_id)[1]

    # --- members ---

    def change_members(self, change: Change, name: str, uid: str, address: str, done: Done) -> None:
        """Append one single-server change (thesis §4.1), or refuse it with a reason."""
        refusal = member_changes.find_refusal(self, change, name, address)
        if refusal is None and self.outdated_holders():
            refusal = NotLeader(None)  # it is about to step down
        if refusal is not None:
            done(refusal)
            return
        if change == "added_learner":
            members = self.members.with_learner(name, uid, address)
        elif change == "promoted":
            members = self.members.with_voter(name)
        elif change == "moved":
            members = self.members.with_address(name, address)
        else:
            members = self.members.without(name)
        affected = members.get(name) or self.members.get(name)
        address = affected.address if affected is not None else address
        version = self.versions.newest(self._progress)
        fields = change, name, address, members.encode()
        command = MEMBERSHIP + self._stamped(*fields, version=version)
        self.proposals.wait(self._add_entry(command, self.term), self.term, 0, [done])

    # --- leadership ---

    def transfer_leadership(self, now: float, target: str | None, done: Done) -> None:
        """Transfer leadership to `target`, or the most up-to-date voter (thesis §3.10).

        Proposals are held until it has caught up, for at most one election timeout. The transfer
        succeeds only when this node hears from the target as its leader.
        """
        others = [v for v in self.members.voters if v != self.name and self._connected.get(v)]
        if not self.is_leader:
            done(NotLeader(self.leader))
        elif self._transfer is not None:
            done(Rejected("transfer_pending", f"leadership is going to {self._transfer.target}"))
        elif target == self.name:
            done(None)
        elif (target is not None and target not in others) or not others:
            done(Rejected("unknown_member", f"{target or 'the target'} is not a live voter"))
        else:
            chosen = target or max(others, key=lambda name: (self._progress[name].match, name))
            self._transfer = _Transfer(chosen, now + self._response_timeout(), done)

    def _drive_transfer(self, now: float, transfer: _Transfer) -> None:
        target = transfer.target
        if now >= transfer.deadline or target not in self._progress:
            self._fail_transfer(transfer)
        elif not transfer.is_sent and self._progress[target].match == self.log.last.index:
            transfer.is_sent = True
            self.send(target, {"type": "timeout_now", "term": self.term})

    def _fail_transfer(self, transfer: _Transfer) -> None:
        detail = f"{transfer.target} did not take over in time"
        self._end_transfer(transfer, Rejected("transfer_failed", detail))

    def _end_transfer(self, transfer: _Transfer, error: Exception | None) -> None:
        self._transfer = None
        transfer.done(error)

    def _receive_timeout_now(self, now: float, sender: str, message: Message) -> None:
        if message["term"] == self.term and sender == self.leader and self._can_campaign():
            self._campaign(now, transfer=True)

    # --- callbacks from consensus.py ---

    def _can_campaign(self) -> bool:
        return super()._can_campaign() and not (self._has_yielded and self.outdated_holders())

    def _on_elected(self, now: float) -> None:
        super()._on_elected(now)
        self._retry_reads()

    def _on_deposed(self, now: float) -> None:
        super()._on_deposed(now)
        self.proposals.lost_leadership()
        for bundle in self.proposals.drop_forwarded():
            self._refuse(bundle.peer, bundle.bundle_id)
        if self._transfer is None:
            return
        if self._transfer.is_sent:
            self._transfer.deadline = now + self._response_timeout()  # for the election
        else:
            self._end_transfer(self._transfer, LeaderChanged())

    def _leader_changed(self, previous: str | None, now: float) -> None:
        if self.leader is None:
            self._leaderless_since = now
        elif self._transfer is not None:
            if self.leader == self._transfer.target:
                self._end_transfer(self._transfer, None)
            else:
                self._fail_transfer(self._transfer)
        if previous is not None and previous != self.name:
            self.proposals.lost_leader(previous)
            self._postpone_forwarded_reads(previous)
