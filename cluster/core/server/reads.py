"""Serve reads from the applied state without blocking the event loop for long.

The request table gives each read a kind. A READ is short, and runs immediately. A PAGE is longer,
so pages are queued and run one at a time, with clients taking turns. A SEARCH can scan the whole
store, and runs in a thread. A read that turns out to be long returns `PostponedRead` with another
kind.

A client is *slow* while too many of its responses are unsent. Its reads are *parked* until it has
received them.
"""

from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final, NamedTuple

import apsw
import trio

from cluster.core.machine.key_history import deferred
from cluster.core.server.caller import LARGE_MESSAGE_BYTES, Caller
from cluster.core.server.context import PostponedRead, ReadContext
from cluster.core.server.faults import ContainFault
from cluster.core.server.key_rows import without_leases
from cluster.core.server.keys import get
from cluster.core.server.node import ServedNode
from cluster.core.server.request_tasks import RequestTasks
from cluster.core.storage.storage import commit_in_steps
from tremula.errors import Closed, TremulaError
from tremula.requests import REQUESTS, Kind, Request
from tremula.runtime.tasks.callback_result import await_callback

GET: Final = "get"
GETS_PER_WRITE: Final = 32
"""Flush after this many responses, so that the client can process them while the rest is served:
measured a sixth faster. Responses to mutations are not split like this, because the client would
react to the first half by sending a smaller next entry."""
TURN_S: Final = 0.002
TURN_READS_MAX: Final = 32
"""Queued reads that end quickly share a turn of the event loop. A busy node has few turns, so
hundreds of such reads would otherwise time out."""
INTERRUPT_EVERY_S: Final = 0.1


async def catch_up(node: ServedNode) -> None:
    """Wait until the node has applied every acknowledged write. Raises TremulaError."""
    if isinstance(error := await await_callback(node.read_index), TremulaError):
        raise error


async def read_in_thread[T](node: ServedNode, read: Callable[[apsw.Connection], T]) -> T:
    """Call `read` in a thread, with a snapshot of the applied state on its own connection.

    If the task is cancelled, its running query is interrupted, and no further one starts. Raise
    Overloaded if the node cannot open more files.
    """
    await commit_in_steps(node)  # in the thread, it could tear the entry being applied
    readers: list[apsw.Connection] = []
    has_ended = trio.Event()
    is_wanted = True

    def run() -> T:
        with closing(node.open_reader()) as reader:
            deferred.register(reader)
            reader.execute("BEGIN")  # all reads see the same state
            reader.exec_trace = lambda cursor, sql, bindings: is_wanted
            readers.append(reader)
            return read(reader)

    async def watch() -> None:
        nonlocal is_wanted
        try:
            await trio.sleep_forever()
        finally:
            is_wanted = False
            while not has_ended.is_set():  # an interruption just before a query has no effect
                for reader in readers:
                    with suppress(apsw.ConnectionClosedError):
                        reader.interrupt()
                with trio.move_on_after(INTERRUPT_EVERY_S, shield=True):
                    await has_ended.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        try:
            return await node.blocking(run)
        except Exception as error:  # the nursery would wrap it
            failure = error
        finally:
            has_ended.set()
            nursery.cancel_scope.cancel()
    await trio.lowlevel.checkpoint_if_cancelled()
    raise failure


class Read(NamedTuple):
    """A read request that is ready to run."""

    request_id: int
    run: Callable[..., object]  # a search takes a database connection of its own
    row: Request  # its row in the request table, of kind READ, PAGE or SEARCH


class ReadScheduler:
    """Runs the reads of all clients."""

    def __init__(
        self,
        context: ReadContext,
        tasks: RequestTasks,
        flush: Callable[[], None],
        contain: ContainFault,
    ) -> None:
        self._context = context
        self._node = context.node
        self._flush = flush
        self._contain_fault = contain
        self._queues: dict[Caller, deque[Read]] = {}  # in the order of their turns
        self._queued = trio.Event()
        self._tasks = tasks
        self._parked: dict[Caller, list[Read]] = {}  # reads of slow clients

    def start(self, caller: Caller, read: Read) -> None:
        """Serve a short read now, or queue a long one."""
        if read.row.kind is not Kind.READ or caller.is_slow:
            self._enqueue(caller, [read])
        else:
            self._serve(caller, read)

    def start_all(self, caller: Caller, reads: list[Read]) -> None:
        """Start reads that have passed a read barrier together."""
        for read in reads:
            self.start(caller, read)
            # Flush a large response now, so that `is_slow` sees it before the next read.
            if caller.responses and len(caller.responses[-1]) > LARGE_MESSAGE_BYTES:
                caller.flush()

    def start_get(self, caller: Caller, request_id: int, key: str) -> None:
        """Start a `get`.

        If it will be delayed, or the caller's rights have changed, `hold` keeps its arguments so
        that it is authorized again before the response.
        """
        if caller.is_slow or caller.authorizer.current_rights() is not caller.rights:
            caller.hold(request_id, GET, [key])
        self.start(caller, Read(request_id, partial(get, self._context, key), REQUESTS[GET]))

    def serve_gets(self, caller: Caller, gets: list[tuple[int, str]]) -> None:
        """Serve `(request id, key)` pairs without creating an object for each. Hot path."""
        get, respond, is_slow = self._node.machine.get, caller.respond, caller.is_slow
        has_other_rights = caller.authorizer.current_rights() is not caller.rights
        for request_id, key in gets:
            if is_slow or has_other_rights:
                self.start_get(caller, request_id, key)
                continue
            try:
                stored = get(key)
            except Exception as error:
                respond(request_id, self._contain_fault(GET, error))
                # Recovering from a damaged page may have replaced the node's `Machine` object.
                get = self._node.machine.get
                continue
            respond(request_id, stored if caller.reads_leases else without_leases(GET, stored))
            if stored is not None and len(stored.value or b"") > LARGE_MESSAGE_BYTES:
                caller.flush()
                is_slow = caller.is_slow
            elif len(caller.responses) >= GETS_PER_WRITE:
                caller.flush()

    async def run(self) -> None:
        """Serve queued reads until cancelled. Yield often, so that heartbeats are not late."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._queued.wait()
                self._queued = trio.Event()
                served, turn_ends = 0, trio.current_time() + TURN_S
                while self._queues:
                    caller, read = self._take_next()
                    if not caller.is_pending(read.request_id):
                        # It has timed out, or its client has left. This sends nothing, and frees
                        # its memory.
                        caller.respond(read.request_id, Closed())
                    elif not caller.is_slow and read.row.kind is Kind.SEARCH:
                        nursery.start_soon(self._search, caller, read)
                    elif not caller.is_slow:
                        self._serve(caller, read)
                        self._flush()
                    elif caller in self._parked:
                        self._parked[caller].append(read)
                    else:
                        self._parked[caller] = [read]
                        nursery.start_soon(self._unpark_when_drained, caller)
                    served += 1
                    if served == TURN_READS_MAX or trio.current_time() >= turn_ends:
                        await trio.lowlevel.checkpoint()
                        served, turn_ends = 0, trio.current_time() + TURN_S

    def _serve(self, caller: Caller, read: Read) -> None:
        try:
            result = read.run()
            if type(result) is PostponedRead:
                row = read.row._replace(kind=result.kind)
                self.start(caller, Read(read.request_id, result.run, row))
                return
            if not caller.reads_leases:
                result = without_leases(read.row.name, result)
        except Exception as error:
            result = self._contain_fault(read.row.name, error)
        caller.respond(read.request_id, result)

    async def _search(self, caller: Caller, read: Read) -> None:
        """Run a read whose cost grows with the store in a thread, on the current state."""
        # Extend its deadline, because after a timeout the client would only start the search again.
        if caller.is_pending(read.request_id):
            longest_ms = self._context.limits.timeout_ms_max
            caller.pending[read.request_id] = caller.deadline(trio.current_time(), longest_ms)
        run = partial(read_in_thread, self._node, read.run)
        await self._tasks.serve(caller, read.request_id, read.row, run)

    def _enqueue(self, caller: Caller, reads: list[Read]) -> None:
        self._queues.setdefault(caller, deque()).extend(reads)
        self._queued.set()

    def _take_next(self) -> tuple[Caller, Read]:
        """Take a read of the client whose turn it is, and move that client to the end."""
        caller = next(iter(self._queues))
        reads = self._queues.pop(caller)
        read = reads.popleft()
        if reads:
            self._queues[caller] = reads
        return caller, read

    async def _unpark_when_drained(self, caller: Caller) -> None:
        await caller.session.drain()
        self._enqueue(caller, self._parked.pop(caller))
