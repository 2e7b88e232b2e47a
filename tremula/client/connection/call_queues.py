"""The calls of a client that are not in flight, in the order in which they are sent. No I/O.

A call is one request, and a link is a connection to a node. A mutation (a write) needs a session
and a sequence number, with which the cluster recognizes a retry; the *window* limits how many
numbers are in use. The queues are sent in this order:

    urgent       writes that must not wait behind a backlog, such as acks
    sequenced    writes that have their number already, and are sent again
    others       reads, and other requests without a session
    mutations    new writes
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterator
from itertools import count
from math import inf

from tremula.client.connection.call import MUTATION, READ, ClientCall


class CallQueues:
    """Calls wait for a link. New mutations also wait for a session and a slot in the window.

    `is_sending` returns whether there are a link and a session. Only then do urgent mutations pass
    others, so that the first calls of a client keep their order.
    """

    def __init__(self, is_sending: Callable[[], bool]) -> None:
        self.urgent: deque[ClientCall] = deque()
        self.sequenced: deque[ClientCall] = deque()  # the window cannot advance without these
        self.others: deque[ClientCall] = deque()  # reads, and all else that needs no session
        self.mutations: deque[ClientCall] = deque()
        self.in_order = (self.urgent, self.sequenced, self.others, self.mutations)
        self._is_sending = is_sending
        self._backoffs: list[
            tuple[float, int, ClientCall]
        ] = []  # a heap by the time of the next attempt
        self._numbers = count()  # break ties in the heap

    def __iter__(self) -> Iterator[ClientCall]:
        for queue in self.in_order:
            yield from queue
        yield from (call for _, _, call in self._backoffs)

    def add(self, call: ClientCall) -> None:
        if call.kind is READ and call.is_urgent:
            self.others.appendleft(call)
        else:
            self._queue_of(call).append(call)

    def requeue(self, calls: list[ClientCall]) -> None:
        """Add calls ahead of new ones."""
        for call in reversed(calls):
            self._queue_of(call).appendleft(call)

    def back_off(self, call: ClientCall, until: float) -> None:
        heapq.heappush(self._backoffs, (until, next(self._numbers), call))

    @property
    def next_backoff_end(self) -> float:
        return self._backoffs[0][0] if self._backoffs else inf

    def end_backoffs(self, now: float) -> None:
        due: list[ClientCall] = []
        while self.next_backoff_end <= now:
            due.append(heapq.heappop(self._backoffs)[2])
        self.requeue(due)

    def take(
        self, is_selected: Callable[[ClientCall], bool] = lambda call: True
    ) -> list[ClientCall]:
        """Remove and return some calls, or all."""
        taken = [call for call in self if is_selected(call)]
        for queue in self.in_order:
            kept = [call for call in queue if not is_selected(call)]
            queue.clear()
            queue.extend(kept)
        self._backoffs = sorted(each for each in self._backoffs if not is_selected(each[2]))
        return taken

    def _queue_of(self, call: ClientCall) -> deque[ClientCall]:
        if call.kind is not MUTATION:
            return self.others
        if call.is_urgent and self._is_sending():
            return self.urgent
        return self.sequenced if call.seq else self.mutations
