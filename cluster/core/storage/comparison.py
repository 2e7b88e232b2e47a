"""Compare what the nodes store (docs/adr/0086-comparing-and-repairing-states.md).

The leader names its last log index and a range of rows. No member has applied beyond that index
when it gets the message, because commits follow it on the same session. Each member opens a reader
at exactly that index, hashes the range in a thread, and sends the hash to the others. Each then
judges only itself. Nothing is written to the log.

A member that cannot take part abstains, which never counts against any node.

The leader's message is the *order*, one comparison is a *round*, and the members that take part are
its *witnesses*. In the background, each round covers a *slice* of the rows, and a *pass* is the
rounds that cover all of them. A node can also request one round over the whole state, for a
snapshot or a backup. A node whose hash differs from that of a quorum is *outvoted*, and repairs its
state.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from random import Random
from typing import Final, NamedTuple

import apsw
import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import CorruptState, UnreadablePage, translate_errors
from cluster.core.raft.core import Core
from cluster.core.raft.log import StorageFailed
from cluster.core.raft.messages import Message
from cluster.core.raft.snapshot import UNCONFIRMED_NOTE
from cluster.core.storage import contents
from cluster.core.storage.contents import Position, Slice
from cluster.core.storage.damaged_peers import DamagedPeers
from cluster.core.storage.divergence import ComparisonVerdict, Diverged, Divergence, compare_digests
from cluster.core.storage.storage import Storage, Work
from cluster.core.storage.throttle import Stopped, Throttle
from cluster.core.system.blocking import Blocking, cancellation_check, separate_threads
from cluster.core.system.findings import Finding, format_seconds
from cluster.core.system.logs import NodeLog
from tremula.errors import Overloaded
from tremula.version import VERSION

SLICE_BYTES: Final = 1 << 20
SLICE_EVERY_S: Final = 4.0
PASS_EVERY_S: Final = 30.0  # the pause after the last slice
GATHER_S: Final = 0.05  # requests of several nodes within this time share one comparison
ORDER_TIMEOUT_S: Final = 2.0  # for the leader's response
APPLY_TIMEOUT_S: Final = 4.0  # for reaching its index
WORKING_EVERY_S: Final = 1.0
SILENCE_S_MAX: Final = 5.0
ROUNDS_MAX: Final = 64
WITNESS_THREADS_MAX: Final = 4  # for the comparisons that peers request; more of them wait


@dataclass(eq=False)
class _Round:
    """One comparison on one node. A peer's hash may arrive before the leader's message."""

    order: Message = field(default_factory=dict)  # the leader's message
    reader: apsw.Connection | None = None  # at the index of the order
    is_opened: trio.Event = field(default_factory=trio.Event)
    results: dict[str, Message] = field(default_factory=dict)
    heard_at: dict[str, float] = field(default_factory=dict)
    changed: trio.Event = field(default_factory=trio.Event)


class _Pass(NamedTuple):
    """Comparisons that have covered all rows up to some position."""

    first_index: int
    began: float
    agreeing: frozenset[str]  # in all of them


class Comparisons:
    """One node's part in the comparisons. `handlers` takes the messages of its peers."""

    def __init__(
        self,
        core: Core,
        storage: Storage,
        divergence: Divergence,
        damaged_peers: DamagedPeers,
        *,
        send: Callable[[str, Message], None],
        blocking: Blocking,
        random: Random,
        log: NodeLog,
    ) -> None:
        self.handlers = {
            "compare_request": self._receive_request,
            "compare": self._receive_order,
            "compare_result": self._receive_result,
        }
        self.agreed_at: float | None = None  # the start of the last pass that a majority confirmed
        self._core = core
        self._storage = storage
        self._divergence = divergence
        self._damaged_peers = damaged_peers
        self._transport_send = send
        self._blocking = blocking
        self._witness_threads = trio.CapacityLimiter(WITNESS_THREADS_MAX)
        self._random = random
        self._log = log
        self._rounds: dict[int, _Round] = {}
        self._requests: dict[int, Callable[[_Round], None]] = {}  # of this node, until they start
        self._gathered: dict[str, Message] = {}  # on the leader
        self._position: Position = []  # of the next slice; a new leader continues there
        self._pass = _Pass(0, 0.0, frozenset())
        self._damage: CorruptState | None = None
        self._is_damaged = trio.Event()
        self._dispute: str | None = None  # until a whole pass is confirmed

    @property
    def problem(self) -> str | None:
        """A description of the fault in the state that this node still uses, or None."""
        if self._damage is not None:
            return f"its state is damaged: {self._damage.detail}"
        return self._dispute

    def findings(self) -> Iterator[Finding]:
        """Report damage that is not repaired yet, or the last complete comparison."""
        if self.problem is not None:
            remedy = "Start all nodes. If this message stays, follow the runbook."
            yield Finding("damage", "problem", self.problem, remedy)
        elif self.agreed_at is not None:
            age = format_seconds(trio.current_time() - self.agreed_at)
            yield Finding("damage", "ok", f"all stored data was checked within the last {age}")

    def report_damage(self, damage: CorruptState) -> None:
        """Record what a check has found. The node serves on until its turn for a repair, unless it
        could give wrong results where a peer gives right ones."""
        may_be_wrong = not isinstance(damage, UnreadablePage)
        if isinstance(damage, Diverged) or (may_be_wrong and self.has_intact_peer):
            self._storage.start_task(_raise, damage)
        elif self._damage is None:
            self._log.error("the state is damaged: run `cluster doctor`", damage=damage.detail)
            self._damage = damage
            self._is_damaged.set()

    @property
    def has_intact_peer(self) -> bool:
        """Whether this node's clients could move to a voter that knows of no damage."""
        return bool(self._damaged_peers.intact_voters(self._core))

    async def wait_for_damage(self) -> CorruptState:
        """Wait for damage that does not stop the node."""
        while self._damage is None:
            await self._is_damaged.wait()
        return self._damage

    def can_confirm_snapshot(self) -> bool:
        """Return whether enough intact voters would compare a snapshot of this leader."""
        intact = set(self.witnesses()).difference(self._damaged_peers.reports())
        is_enough = self._core.members.is_quorum(intact) or self._are_others_damaged(intact)
        return is_enough and self._damage is None

    def _are_others_damaged(self, names: Iterable[str]) -> bool:
        """Return whether no better state can exist than that of this node and these peers."""
        core = self._core
        if self._damage is not None or core.log.get_meta(UNCONFIRMED_NOTE) is not None:
            return False
        others = set(core.members.voters) - {core.name, *names}
        return bool(others) and others.issubset(self._damaged_peers.reports())

    # --- the leader starts them ---

    async def run(self) -> None:
        """While this node leads, compare slice after slice. Run until cancelled."""
        while True:
            await trio.sleep(SLICE_EVERY_S if self._position else PASS_EVERY_S)
            if self._core.ready_to_lead:
                self._order(self._position, SLICE_BYTES, {}, is_paced=False)

    def witnesses(self) -> list[str]:
        """Return the members that can take part now, including this node, which must lead."""
        core, names = self._core, [self._core.name]
        for name, peer in core.progress().items():
            is_current = core.is_responsive(name) and not peer.snapshotting
            if is_current and core.is_connected(name):
                names.append(name)
        return names

    def _receive_request(self, sender: str, message: Message) -> None:
        if sender in self._gathered:  # each request needs a reader of its own
            self._order_gathered()
        if not self._gathered:
            self._storage.start_task(self._gather)
        self._gathered[sender] = message

    async def _gather(self) -> None:
        await trio.sleep(GATHER_S)
        self._order_gathered()

    def _order_gathered(self) -> None:
        requests, self._gathered = self._gathered, {}
        if requests and self._core.is_leader:
            ids = {name: request["id"] for name, request in requests.items()}
            self._order([], None, ids, all(request["paced"] for request in requests.values()))

    def _order(
        self, start: Position, bytes_max: int | None, requests: dict[str, int], is_paced: bool
    ) -> None:
        """Start a round. `requests` has the request id of each node that asked for it."""
        members = list(dict.fromkeys([*self.witnesses(), *requests]))
        order = {
            "type": "compare", "id": self._random.getrandbits(62), "release": VERSION,
            "index": self._core.log.last.index, "start": start, "bytes": bytes_max,
            "members": members, "requests": requests, "paced": is_paced,
        }  # fmt: skip
        for name in members:
            self._send(name, order)

    def _send(self, to: str, message: Message) -> None:
        if to == self._core.name:
            self.handlers[message["type"]](to, message)
        else:
            self._transport_send(to, message)

    # --- every member takes part ---

    async def compare(self, work: Work, is_paced: bool) -> ComparisonVerdict:
        """Request a round over the whole state, and return how this node's hash compares.

        `work` runs in a thread. It gets a reader at the round's index, and a function that hashes
        that reader or a copy of it. If no round starts, `work` runs without a comparison. With
        `is_paced`, the peers slow down under load.
        """
        request_id, leader = self._random.getrandbits(62), self._core.leader
        started: list[_Round] = []
        has_started = trio.Event()

        def start(round_: _Round) -> None:
            started.append(round_)
            has_started.set()

        try:
            if leader is not None and (self._core.is_leader or self._core.is_connected(leader)):
                self._requests[request_id] = start
                self._send(leader, {"type": "compare_request", "id": request_id, "paced": is_paced})
                with trio.move_on_after(ORDER_TIMEOUT_S):
                    await has_started.wait()
                self._requests.pop(request_id, None)
            verdict = await self._take_part(started[0], work) if started else None
        finally:
            self._requests.pop(request_id, None)
            for round_ in started:
                self._end(round_)
        verdict = verdict or await self._storage.read_alone(work, is_paced)
        if not verdict.differing and self._are_others_damaged(verdict.agreeing):
            return verdict._replace(is_confirmed=True)
        return verdict

    def _round(self, round_id: int) -> _Round:
        if round_id not in self._rounds and len(self._rounds) >= ROUNDS_MAX:
            # Hashes that arrived after the end of their round have left these.
            self._rounds = {key: each for key, each in self._rounds.items() if each.order}
        return self._rounds.setdefault(round_id, _Round())

    def _receive_order(self, sender: str, order: Message) -> None:
        round_ = self._round(order["id"])
        round_.order = order
        if order["release"] == VERSION:  # another release may hash other tables
            self._storage.call_at(order["index"], partial(self._open_reader, round_))
        else:
            round_.is_opened.set()
        start = self._requests.pop(order["requests"].get(self._core.name), None)
        if start is None:
            self._storage.start_task(self._witness, round_)
        else:
            start(round_)

    def _open_reader(self, round_: _Round) -> None:
        is_at_index = self._storage.machine.applied_index == round_.order["index"]
        if is_at_index and not round_.is_opened.is_set():
            with suppress(Overloaded):
                round_.reader = self._storage.pin_reader()
        round_.is_opened.set()

    def _end(self, round_: _Round) -> None:
        """Release a round, and abstain if this node has sent no hash."""
        round_.is_opened.set()
        if self._core.name not in round_.results:
            self._send_result(round_, digest=None)
        self._rounds.pop(round_.order["id"], None)
        if round_.reader is not None:
            round_.reader.close(True)

    async def _witness(self, round_: _Round) -> None:
        """Take part in a comparison that this node has not requested."""
        state_path = self._storage.machine.connection.filename
        throttle = Throttle(lambda: self._storage.machine.applied_index, lambda: 1)
        try:
            async with cancellation_check() as check:

                def on_step(size: int) -> None:
                    check()
                    if round_.order["paced"]:
                        throttle.rest_while_reading(state_path)

                try:
                    with separate_threads(self._witness_threads):
                        await self._take_part(round_, lambda reader, hash_: hash_(reader, on_step))
                except CorruptState as damage:
                    self.report_damage(damage)
                except StorageFailed, InterruptedError, Stopped:
                    pass  # if the disk has failed, the next write stops the node
                except (apsw.Error, ValueError, TypeError) as error:
                    self._log.warning("cannot compare the state", problem=repr(error))
        finally:
            self._end(round_)

    async def _take_part(self, round_: _Round, work: Work) -> ComparisonVerdict | None:
        """Hash this node's rows, exchange the hashes, and return the verdict.

        Return None, without calling `work`, if this node has no reader at the round's index. Raises
        Diverged if the node is outvoted.
        """
        order, began = round_.order, trio.current_time()
        with trio.move_on_after(self._apply_timeout_s(order)):
            await round_.is_opened.wait()
        round_.is_opened.set()
        if (reader := round_.reader) is None:
            return None
        slices: list[Slice] = []

        def hash_(connection: apsw.Connection, on_step: Callable[[int], None]) -> None:
            if order["bytes"] or len(order["members"]) > 1:  # else no peer compares it
                bytes_max = order["bytes"] or inf
                slices.append(contents.hash_slice(connection, order["start"], bytes_max, on_step))

        def run() -> int:
            with translate_errors(reader.filename), closing(reader):
                version = state.entry_version(reader)
                work(reader, hash_)
                return version

        version = await self._while_working(round_, run)
        own = slices[0] if slices else Slice(b"", None)
        is_copy = self._core.log.get_meta(UNCONFIRMED_NOTE) is not None
        self._send_result(round_, digest=own.digest, entry_version=version, unconfirmed=is_copy)
        await self._wait_for_results(round_)
        results = {
            name: result
            for name, result in round_.results.items()
            if result["digest"] is not None and result.get("entry_version") == version
        }
        digests = {name: result["digest"] for name, result in results.items()}
        unconfirmed = [name for name, result in results.items() if result.get("unconfirmed")]
        members = self._core.members
        verdict = compare_digests(
            self._core.name, digests, members.voters, members.quorum, unconfirmed
        )
        self._record(order, own, verdict, began)
        if verdict.is_outvoted:
            raise Diverged(order["index"], verdict.differing)
        return verdict

    async def _while_working(self, round_: _Round, run: Callable[[], int]) -> int:
        """Call `run` in a thread, and keep the other members waiting meanwhile."""
        is_done = trio.Event()

        async def remind() -> None:
            while not is_done.is_set():
                self._send_result(round_, digest=None, working=True)
                with trio.move_on_after(WORKING_EVERY_S):
                    await is_done.wait()

        self._storage.start_task(remind)
        try:
            return await self._blocking(run)
        finally:
            is_done.set()

    def _send_result(self, round_: _Round, **fields: object) -> None:
        message = {"type": "compare_result", "id": round_.order["id"], **fields}
        for name in round_.order["members"]:
            self._send(name, message)

    def _receive_result(self, sender: str, message: Message) -> None:
        round_ = self._round(message["id"])
        round_.heard_at[sender] = trio.current_time()
        if "working" not in message:
            round_.results[sender] = message
            round_.changed.set()

    async def _wait_for_results(self, round_: _Round) -> None:
        """Wait until every member has sent its result, or has been silent for too long."""
        began = trio.current_time()
        while missing := [name for name in round_.order["members"] if name not in round_.results]:
            deadline = max(round_.heard_at.get(name, began) for name in missing) + SILENCE_S_MAX
            if trio.current_time() >= deadline:
                return
            round_.changed = trio.Event()
            with trio.move_on_at(deadline):
                await round_.changed.wait()

    def _apply_timeout_s(self, order: Message) -> float:
        """Return how long to wait for a round's index.

        A voter that needs a snapshot gets it only after the round, but the index may commit only
        with that voter. So the wait is short if the members are too few to confirm a snapshot.
        """
        core, members = self._core, order["members"]
        is_backup = order["paced"]  # it delays no snapshot
        can_confirm = core.members.is_quorum(members) or self._are_others_damaged(members)
        is_voter_waiting = not set(core.snapshots_due()).isdisjoint(core.members.voters)
        if is_voter_waiting and not (can_confirm or is_backup or self.problem):
            return core.timing.election_max
        return APPLY_TIMEOUT_S

    def _record(self, order: Message, own: Slice, verdict: ComparisonVerdict, began: float) -> None:
        """Count the differences, and follow the progress of the pass."""
        self._divergence.mismatches_with.update(verdict.differing)
        if verdict.is_disputed and not verdict.is_outvoted:
            problem = f"its state differs from that of {', '.join(verdict.differing)}"
            if self.problem is None:
                self._log.error(
                    "the state needs an operator: run `cluster doctor`", problem=problem
                )
            self._dispute = problem
        covered = _Pass(order["index"], began, frozenset(verdict.agreeing))
        if order["bytes"] is not None:
            if order["start"]:
                kept = self._pass.agreeing if order["start"] == self._position else frozenset()
                covered = self._pass._replace(agreeing=kept & covered.agreeing)
            self._pass, self._position = covered, own.following or []
        if own.digest and own.following is None:
            self._finish_pass(covered)

    def _finish_pass(self, covered: _Pass) -> None:
        """Record a complete pass if a quorum agreed throughout.

        A state from an unconfirmed snapshot may share its sender's damage. It counts as confirmed
        once all voters have agreed in a pass that began after the snapshot.
        """
        members, log = self._core.members, self._core.log
        if not members.is_quorum(covered.agreeing):
            return
        self.agreed_at = max(covered.began, self.agreed_at or -inf)
        self._dispute = None
        copied_at = log.get_meta(UNCONFIRMED_NOTE)
        is_checked = isinstance(copied_at, int) and copied_at <= covered.first_index
        if is_checked and covered.agreeing.issuperset(members.voters):
            log.set_meta(UNCONFIRMED_NOTE, None)


async def _raise(damage: CorruptState) -> None:
    raise damage
