"""Run the transactions that compete for a stored key in order of age (README.md, "Conflicts").

`transactions/conflicts.py` detects the conflicts, and chooses each loser's queue. No I/O.
"""

from collections.abc import Hashable

from hooks.execution.events.partition import Item, KeyQueue
from hooks.execution.events.states import ItemState
from hooks.execution.scheduling.key_heap import KeyHeap


class ConflictQueue:
    """Keys that would make each other lose."""

    def __init__(self, name: Hashable) -> None:
        self.name = name
        self.size = 0
        self.waiting = KeyHeap()
        self.in_turn: set[KeyQueue] = set()  # ready or active; the next turn waits for them
        self.leader: Item | None = None  # the oldest event of the current or next turn
        self.has_lost = False  # the current turn, so the rest of it has read wrong values
        self.last_finished: Item | None = None  # the newest outcome that may write the stored key

    def holds(self, item: Item) -> bool:
        """Return whether a transaction that writes the stored key must wait for an older one."""
        if item.queue in self.in_turn:
            return self.has_lost
        leader = self.leader
        if leader is None or (leader.conflict is not None and leader.conflict.is_hopeless):
            return False
        return leader.rank < item.rank


class ConflictQueues:
    """The conflict queues of one handler. A key is in at most one."""

    def __init__(self) -> None:
        self.by_name: dict[Hashable, ConflictQueue] = {}
        self.by_key: dict[KeyQueue, ConflictQueue] = {}
        self._changed: dict[ConflictQueue, None] = {}  # their next turns may be due
        self.is_due = False  # a turn has ended since `begin_turns`

    def join(self, key: KeyQueue, name: Hashable) -> ConflictQueue:
        """Make a key a member of a queue. It waits there once `enqueue` is called."""
        queue = self.by_name.get(name)
        if queue is None:
            queue = self.by_name[name] = ConflictQueue(name)
            queue.leader = key.events[0]
        if self.by_key.get(key) is not queue:
            self.leave(key)
            self.by_key[key] = queue
            queue.size += 1
        return queue

    def leave(self, key: KeyQueue) -> None:
        self.end_turn(key)
        if (queue := self.by_key.pop(key, None)) is not None:
            queue.size -= 1
            if not queue.size:
                del self.by_name[queue.name], self._changed[queue]

    def enqueue(self, key: KeyQueue) -> None:
        self.by_key[key].waiting.push(key.events[0].rank, key)

    def end_turn(self, key: KeyQueue) -> None:
        if (queue := self.by_key.get(key)) is not None:
            queue.in_turn.discard(key)
            self._changed[queue] = None
            self.is_due = True

    def begin_turns(self, *, reads_committed: bool) -> list[KeyQueue]:
        """Return the oldest key of each queue whose next turn is due.

        `reads_committed` says that the handler reads with its client, and so would not see the
        uncommitted writes of the turn before.
        """
        keys = []
        self.is_due = False
        for queue in list(self._changed):
            key = None if queue.in_turn else queue.waiting.first()
            if key is not None:
                queue.leader = key.events[0]
                last = queue.last_finished
                is_uncommitted = last is not None and last.state is ItemState.FINISHED
                if is_uncommitted and (queue.has_lost or reads_committed or queue.leader.defers):
                    continue
                queue.has_lost = False
                queue.in_turn.add(queue.waiting.pop())
                keys.append(key)
            del self._changed[queue]
        return keys
