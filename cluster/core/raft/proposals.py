"""Operations waiting to be appended, and callers waiting for an entry's results.

Group commit: the operations pending at a step become one entry. A follower forwards its operations
to the leader in one message, a *bundle*. The leader replies where it has *placed* them in the log,
and the follower responds to its callers once it has applied that entry itself. An operation that
never left the queue fails definitely; any other fails with an unknown outcome.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tremula.errors import DefiniteError, LeaderChanged, Overloaded

Done = Callable[[object], None]
"""Called exactly once: with the operation's result, a Rejection, or a TremulaError."""

PENDING_BYTES_MAX = 64 << 20
PENDING_OPERATIONS_MAX = 100_000
ROWS_WEIGHT = 32 << 10  # added for an operation that may read many rows: an entry has only one
EXCLUSIVE_WEIGHT = 4 << 20  # added for an operation that needs an entry of its own
WEIGHTED_ENTRY_BYTES_MAX = 2 * ROWS_WEIGHT  # whatever `entry_bytes_max` is


class Proposal(NamedTuple):
    """A packed operation with its local callback, or with the bundle that it was forwarded in."""

    payload: bytes
    done: Done | None
    origin: Forwarded | None = None


_new = tuple.__new__  # three times as fast as a named tuple's constructor


class Forwarded:
    """A bundle from a follower. The reply is sent when its operations are appended."""

    __slots__ = ("bundle_id", "peer")

    def __init__(self, peer: str, bundle_id: int) -> None:
        self.peer = peer
        self.bundle_id = bundle_id


class Waiters(NamedTuple):
    """The callers of one entry: `done[i]` waits for the result at `offset + i`."""

    term: int
    offset: int
    done: Sequence[Done | None]


class Proposals:
    """Bounded queues. Only `pending` operations can still fail definitely."""

    def __init__(self, first_bundle_id: int = 0, weigh: Callable[[bytes], int] = len) -> None:
        self._weigh = weigh  # the cost of applying an operation, in bytes
        self.pending: deque[Proposal] = deque()
        self.pending_bytes = 0
        self._has_weights = False  # whether a pending operation may weigh more than its size
        self._forwarded: dict[int, tuple[str, list[Done | None]]] = {}
        self._forward_id = first_bundle_id
        self._waiting: dict[int, list[Waiters]] = {}
        self._in_entries = 0  # the number of operations in `_waiting`

    @property
    def in_flight(self) -> int:
        """The number of unanswered operations, excluding those forwarded but not yet placed."""
        return len(self.pending) + self._in_entries

    def add(self, payload: bytes, done: Done | None, origin: Forwarded | None = None) -> None:
        """Queue one packed operation; `done` gets its result, a Rejection or a TremulaError."""
        size = self._weigh(payload)
        if done is not None and self.is_full(size):
            done(overloaded())
            return
        if size != len(payload):
            self._has_weights = True
        self.pending_bytes += size
        self.pending.append(_new(Proposal, (payload, done, origin)))

    def is_full(self, size: int) -> bool:
        """Return whether `size` more bytes would exceed the queue's limits."""
        return (
            self.pending_bytes + size > PENDING_BYTES_MAX
            or len(self.pending) >= PENDING_OPERATIONS_MAX
        )

    def take(self, operations_max: int, bytes_max: int) -> list[Proposal]:
        """Return the next entry's operations in arrival order. A bundle is never split."""
        if self._has_weights:
            bytes_max = min(bytes_max, WEIGHTED_ENTRY_BYTES_MAX)
        if len(self.pending) <= operations_max and self.pending_bytes <= bytes_max:
            self._has_weights = False
            everything = list(self.pending)
            self.pending.clear()
            self.pending_bytes = 0
            return everything
        taken: list[Proposal] = []
        size = 0
        while self.pending:
            head = self.pending[0]
            weight = self._weigh(head.payload)
            full = len(taken) >= operations_max or size + weight > bytes_max
            if taken and full and (head.origin is None or head.origin is not taken[-1].origin):
                break
            taken.append(self.pending.popleft())
            size += weight
        self.pending_bytes -= size
        return taken

    def wait(self, index: int, term: int, offset: int, done: Sequence[Done | None]) -> None:
        self._waiting.setdefault(index, []).append(_new(Waiters, (term, offset, done)))
        self._in_entries += len(done)

    def forward(self, peer: str, proposals: list[Proposal]) -> tuple[int, list[bytes]]:
        """Record that `proposals` are sent to `peer`; return the bundle's id and payloads."""
        self._forward_id += 1
        self._forwarded[self._forward_id] = (peer, [p.done for p in proposals])
        return self._forward_id, [p.payload for p in proposals]

    def placed(self, bundle_id: int, index: int, term: int, offset: int, applied: int) -> None:
        """Wait for a bundle's entry. If that is already applied, the outcome is unknown."""
        _, done = self._forwarded.pop(bundle_id, ("", []))
        if index <= applied:
            _fail(done, LeaderChanged())
        elif done:
            self.wait(index, term, offset, done)

    def refused(self, bundle_id: int, error: DefiniteError) -> None:
        """Fail a bundle that the leader definitely rejected."""
        _, done = self._forwarded.pop(bundle_id, ("", []))
        _fail(done, error)

    def applied(self, index: int, term: int, results: Sequence[object]) -> None:
        """Pass the results of entry `index` to its waiting callers."""
        for waiters in self._waiting.pop(index, ()):
            self._in_entries -= len(waiters.done)
            if waiters.term != term:
                _fail(waiters.done, LeaderChanged())
                continue
            for position, done in enumerate(waiters.done, waiters.offset):
                if done is not None:
                    done(results[position])

    def skipped(self, index: int) -> None:
        """Fail the callers of entries up to `index`, which a snapshot skipped."""
        for waiting in sorted(i for i in self._waiting if i <= index):
            for waiters in self._waiting.pop(waiting):
                self._in_entries -= len(waiters.done)
                _fail(waiters.done, LeaderChanged())

    def lost_leadership(self) -> None:
        """Fail the callers of appended entries, which may now either commit or be overwritten."""
        waiting, self._waiting = self._waiting, {}
        self._in_entries = 0
        for index in sorted(waiting):
            for waiters in waiting[index]:
                _fail(waiters.done, LeaderChanged())

    def lost_leader(self, peer: str) -> None:
        """Fail the bundles sent to `peer`, which no longer leads or whose session broke."""
        for bundle_id in [i for i, (to, _) in self._forwarded.items() if to == peer]:
            _fail(self._forwarded.pop(bundle_id)[1], LeaderChanged())
        self.lost_leadership()

    def fail_pending(self, error: DefiniteError) -> None:
        """Fail all pending operations definitely, since they never left this node."""
        pending, self.pending = self.pending, deque()
        self.pending_bytes = 0
        _fail([p.done for p in pending], error)

    def drop_forwarded(self) -> list[Forwarded]:
        """Remove and return other nodes' pending bundles, for the caller to reject."""
        bundles: dict[int, Forwarded] = {}
        kept: deque[Proposal] = deque()
        for proposal in self.pending:
            if proposal.origin is None:
                kept.append(proposal)
            else:
                bundles[id(proposal.origin)] = proposal.origin
        self.pending = kept
        self.pending_bytes = sum(self._weigh(p.payload) for p in kept)
        return list(bundles.values())


def overloaded() -> Overloaded:
    """Return the error for a proposal that does not fit into the queue."""
    return Overloaded("proposals", PENDING_OPERATIONS_MAX)


def _fail(done: Sequence[Done | None], error: object) -> None:
    for waiter in done:
        if waiter is not None:
            waiter(error)
