"""One client's connection to a node. HOT: one task, no task per request, no await per request.

The task decodes everything that one received chunk completes and starts it; answers are collected
and leave in one write, when the engine has finished a tick or, for what is answered on the spot,
when the chunk is done. A client with too much under way is not read from until there is room again.

May not: decide anything about the data, or know what a request means (door.py finds out).
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

import msgpack
import trio

from cluster import protocol
from cluster.access.redaction import without_foreign_hint
from cluster.errors import (
    Malformed,
    Overloaded,
    Rejected,
    Stopping,
    Timeout,
    TremulaError,
)
from cluster.machine.operations import pack as pack_operation
from cluster.net.network import Session
from cluster.protocol import (
    ERROR,
    META_HOPS,
    META_TRACE,
    NO_REQUEST,
    OK,
    RESULTS,
    SERIES,
    EncodedList,
    Meta,
    ProtocolViolation,
    Reader,
    decode_meta,
)
from cluster.requests import ACTIONS, GUARDED, PROPOSED, REQUESTS, Kind
from cluster.server.admission import Credentials, Rights
from cluster.server.arguments import SCALARS, check_structure, is_linearizable
from cluster.server.authorizer import Authorizer, LoggedMeta
from cluster.server.caller import Read
from cluster.server.cost import check_counts
from cluster.server.dispatch import guard, start, start_one_way
from cluster.server.handshake import DISMISS_S, dismiss, greet
from cluster.server.keys import get
from cluster.server.large_writes import LARGE_BYTES, Submit
from cluster.server.series import Series
from pubsub.limits import EFFECT_HOPS_MAX
from pubsub.rejection import Rejection

if TYPE_CHECKING:
    from cluster.server.server import Server
    from cluster.server.streams import Stream

READS_PER_WRITE = 32
"""After so many answers to reads the client may work on them while it gets the next: measured a
sixth quicker. Answers to writes leave together: what the client would do with the first half is to
send a smaller next entry."""
LARGE_ANSWER_BYTES = 4_096
GET = "get"

Unconfirmed = tuple[int, str, list[Any], Meta]

pack = msgpack.Packer(autoreset=True).pack


class Connection:
    """A `Caller`: the requests under way of one client, and its answers that have not left yet."""

    __slots__ = (
        "_answers",
        "_held",
        "_last_id",
        "_next_deadline",
        "_pending",
        "_pending_bytes",
        "_reads",
        "_room",
        "_server",
        "_settled_bytes",
        "_unconfirmed",
        "authorizer",
        "draining",
        "gets",
        "is_leaving",
        "principal",
        "rights",
        "session",
        "shown",
        "streams",
    )  # fmt: skip

    def __init__(self, server: Server, session: Session) -> None:
        self.session = session
        self.shown = Credentials(session.peer.name)
        self.rights: Rights | None = None  # until it has greeted
        self.authorizer: Authorizer  # likewise
        self.principal = ""
        self.is_leaving = False  # nothing more is begun for it
        self.streams: dict[int, Stream] = {}
        self.draining = False  # Somebody waits for the session to take what was sent.
        self._server = server
        self._last_id = 0
        self._pending: dict[int, tuple[float, int]] = {}  # id -> (deadline, timeout_ms)
        self._pending_bytes = 0  # of mutations
        self._settled_bytes = 0  # how many of them the server has counted
        self._next_deadline = inf  # No request under way is due before this.
        self._reads: list[Read] = []  # Linearizable reads of this chunk: one barrier serves all.
        # The hot kind of them, (request id, key), without an object each.
        self.gets: list[tuple[int, str]] = []
        self._unconfirmed: list[Unconfirmed] = []  # These wait for the same barrier.
        self._held: dict[int, tuple[str, list[Any], int]] = {}  # id -> (name, args, bytes counted)
        self._answers: list[bytes] = []
        self._room: trio.Event | None = None  # Set while the reader waits for room.

    async def run(self) -> None:
        """Greet, then serve until either side has had enough."""
        try:
            reader = protocol.greeting_reader()
            try:
                self.shown, self.rights = await greet(self._server, self.session, reader)
            except Exception as raised:
                refusal = self._server.contain("greeting", raised)
                await dismiss(self.session, protocol.server_refusal(refusal))
                return
            self.principal = self.rights.principal
            self.authorizer = Authorizer(self._server, self.shown, self.rights)
            with trio.move_on_after(self._left_s()):
                await self._serve(reader.rest())
        except ProtocolViolation as violation:
            self._server.count("violations")
            self._server.count_limit(violation.error)
            self.flush()
            error: list[Any] = violation.error.to_wire()
            # The id of what was wrong may not have been read. This tells which one it is, and that
            # nothing that was sent behind it happened.
            error[3]["last_id"] = self._last_id
            await dismiss(self.session, pack((NO_REQUEST, ERROR, error)))
        except Exception as error:  # a bug outside any one request costs only this connection
            self._server.contain("a connection", error)
        finally:
            self._pending.clear()  # Answers still to come have no reader any more.
            for request_id in list(self._held):
                self._release(request_id, None)
            self._settle()
            for stream in list(self.streams.values()):
                stream.end()

    async def refuse(self, reason: TremulaError) -> None:
        """Answer the greeting with why this client will not be served."""
        self._server.count_limit(reason)
        with trio.move_on_after(DISMISS_S):
            await self.session.receive()
        await dismiss(self.session, protocol.server_refusal(reason))

    def leave(self) -> None:
        """End its streams, and begin nothing more: it has to come again."""
        self.is_leaving = True
        for stream in list(self.streams.values()):
            stream.end()

    @property
    def is_idle(self) -> bool:
        """True while no request is under way."""
        return not self._pending

    @property
    def is_slow(self) -> bool:
        return self.session.buffered_bytes > self._server.limits.unsent_bytes_max

    def answer(self, request_id: int, result: object, name: str = "") -> None:
        """Answer a request that is under way; a late answer, after its deadline, is none. `name`:
        of a mutation. HOT."""
        if request_id in self._held:
            result = self._release(request_id, result)
        if self._pending.pop(request_id, None) is None:
            self._settle()  # The client may be gone, and then nobody flushes.
            self._make_room()
            return
        status = OK
        if isinstance(result, (Rejection, TremulaError)):
            status = ERROR
            error = Rejected.of(result) if isinstance(result, Rejection) else result
            self._server.count_limit(error, name)
            result = without_foreign_hint(error, self.authorizer.admitted.grants).to_wire()
        answers = self._answers
        if not answers:
            self._server.unflushed.append(self)
        try:
            if type(result) is EncodedList:
                answers.append(result.response(request_id))
            else:
                answers.append(pack((request_id, status, result)))
        except Exception as raised:
            fault = self._server.contain(name or "a response", raised)
            answers.append(pack((request_id, ERROR, fault.to_wire())))
        if self._room is not None:
            self._make_room()

    def _answer_all(self, series: Series, results: list[Any]) -> None:
        """Answer requests that were logged together. HOT."""
        pending = self._pending
        is_plain = series.is_whole and set(map(type, results)) == {int}
        if is_plain and pending.keys() >= set(series.ids):
            for request_id in series.ids:
                del pending[request_id]
            self.send(series.ids[0], RESULTS, results)
            if self._room is not None:
                self._make_room()
            return
        for request_id, result in zip(series.ids, results, strict=True):
            self.answer(request_id, result, series.name)

    def send(self, request_id: int, status: int, value: object) -> None:
        if not self._answers:
            self._server.unflushed.append(self)
        self._answers.append(pack((request_id, status, value)))

    def flush(self) -> None:
        """Send the collected responses in one write."""
        answers = self._answers
        if answers:
            self.session.send_nowait(answers[0] if len(answers) == 1 else b"".join(answers))
            answers.clear()
        self._settle()

    async def drain(self) -> None:
        await self.session.drain()

    def is_pending(self, request_id: int) -> bool:
        return request_id in self._pending

    def detach(self, request_id: int) -> None:
        self._pending.pop(request_id, None)
        if request_id in self._held:
            self._release(request_id, None)

    def read(self, read: Read, linearizable: bool) -> None:
        """Start a read: at once, or behind the barrier that all reads of this chunk share."""
        self._server.count("reads_linearizable" if linearizable else "reads_local")
        if linearizable:
            self._reads.append(read)
        else:
            self._server.run_read(self, read)

    def expire(self, now: float) -> float:
        """Answer what is overdue; returns the deadline that comes next."""
        if now >= self._next_deadline:
            pending = self._pending
            for request_id in [key for key, (deadline, _) in pending.items() if deadline <= now]:
                self._server.count("timeouts")
                self.answer(request_id, Timeout(pending[request_id][1]))
            self._next_deadline = min((deadline for deadline, _ in pending.values()), default=inf)
        return self._next_deadline

    def _left_s(self) -> float:
        """So long will it be who it says it is."""
        assert self.rights is not None, "it has greeted"
        return max(0.0, self.rights.until_s - self._server.node.wall_ms() / 1000)

    async def _serve(self, chunk: bytes) -> None:
        """Serve requests; the first of them may have come with the greeting."""
        server, limits = self._server, self._server.limits
        bounds = limits.request_bytes_max, protocol.REQUEST_ITEMS_MAX, limits.request_values_max
        reader = Reader(*bounds)
        while chunk or (chunk := await self.session.receive()):
            reader.feed(chunk)
            chunk = b""
            left: list[Any] = []
            while True:
                room = await self._wait_room()
                requests = left or reader.take(room)
                if not requests:
                    break
                try:
                    left = self._start(requests, trio.current_time())
                finally:
                    self._start_reads()
                nobody_else = server.inflight_bytes == self._settled_bytes
                server.node.hasten(len(self._pending) == 1 and nobody_else)
                server.flush()

    async def _wait_room(self) -> int:
        """Wait until more requests may be started; returns how many."""
        if not self._has_room() or self.is_slow:
            self._server.count("stalls")
        while self.is_slow and not self.session.closed:
            await self.session.drain()
        while not self._has_room():
            self._room = trio.Event()
            await self._room.wait()
            self._room = None
        return self._server.limits.pipelined_requests_max - len(self._pending)

    def _make_room(self) -> None:
        if self._room is not None and self._has_room():
            self._room.set()

    def _has_room(self) -> bool:
        limits = self._server.limits
        return (
            len(self._pending) < limits.pipelined_requests_max
            and self._pending_bytes < limits.pipelined_bytes_max
        )

    def _start(self, requests: list[Any], now: float) -> list[Any]:
        """Start each request; returns those that wait for room, as series may be too many. HOT."""
        server = self._server
        pending = self._pending
        assert self.rights is not None, "it has greeted"
        submit = server.way_of(self.rights)
        is_limited = self.rights.grants is not None
        is_stopping = server.stopping or self.is_leaving
        untraced = self.authorizer.meta_of(None)
        timeout_ms: int | None = None
        due = self._due(now, None)
        following = iter(requests)
        for request in following:
            try:
                request_id, name, args, raw_meta = request
            except (TypeError, ValueError):
                raise ProtocolViolation(Malformed("a request is [id, name, args, meta]")) from None
            if type(request_id) is not int or type(name) is not str or type(args) is not list:
                raise ProtocolViolation(Malformed("a request is [integer, text, array, meta]"))
            if request_id <= self._last_id:
                self._take_one_way(request_id, name, args)
                continue
            if name == SERIES:
                if not self._has_room():
                    self._settle()
                    return [request, *following]
                self._start_series(request_id, args, raw_meta, now)
                continue
            self._last_id = request_id
            pending[request_id] = due
            try:
                client_id, seq, wanted_ms, trace = meta = decode_meta(raw_meta)
                if wanted_ms != timeout_ms:  # Neighbours mostly want the same.
                    timeout_ms, due = wanted_ms, self._due(now, wanted_ms)
                    pending[request_id] = due
                if is_stopping:
                    raise Stopping
                is_get = name == GET and args and type(args[0]) is str
                if not is_get and not SCALARS.issuperset(map(type, args)):
                    check_counts(name, args, server.limits.batch_operations_max)
                    check_structure(args)
                if is_limited and not self.authorizer.may_start(name, args):
                    self._confirm(request_id, name, args, meta)
                elif is_get and is_linearizable(args, 1):  # the hot read, without an object each
                    self.gets.append((request_id, args[0]))
                elif name in PROPOSED:
                    logged = untraced if trace is None else self.authorizer.meta_of(trace)
                    self._propose(request_id, name, args, client_id, seq, logged, submit)
                elif is_get:
                    self.read(self._read_of(request_id, args[0]), False)
                elif name in ACTIONS:
                    self._confirm(request_id, name, args, meta)
                else:
                    self._hold(request_id, name, args)
                    start(server, self, request_id, name, args, meta)
            except Exception as error:
                self.answer(request_id, server.contain(name, error))
        self._settle()
        return []

    def _propose(
        self,
        request_id: int,
        name: str,
        args: list[Any],
        client_id: int,
        seq: int,
        meta: LoggedMeta,
        submit: Submit,
    ) -> None:
        """Hand a mutation to the cluster. HOT."""
        server = self._server
        if server.inflight_bytes > server.limits.inflight_bytes_max:
            raise Overloaded("bytes of requests under way", server.limits.inflight_bytes_max)
        if name in GUARDED:
            guard(server, name, args)
        if type(meta) is list and (meta[META_HOPS - META_TRACE] or 0) > EFFECT_HOPS_MAX:
            raise Rejected("hops_exceeded", f"a chain of more than {EFFECT_HOPS_MAX} effects")
        operation = pack_operation(client_id, seq, name, args, self.principal, meta)
        size = len(operation)
        self._pending_bytes += size
        done = partial(self._mutated, request_id, size, name)
        if size > LARGE_BYTES:
            server.turns.submit(self, request_id, operation, done, submit)
        else:
            submit(operation, done)

    def _confirm(self, request_id: int, name: str, args: list[Any], meta: Meta) -> None:
        """Start or refuse a request behind a read barrier, by the rights that hold then."""
        self._hold(request_id, name, args)
        self._unconfirmed.append((request_id, name, args, meta))

    def _start_confirmed(self, request_id: int, name: str, args: list[Any], meta: Meta) -> None:
        if request_id not in self._pending:
            return
        server = self._server
        try:
            rights = self.authorizer.check(name, args)
            if server.stopping or rights is not self.rights:
                raise Stopping  # the connection is about to close, and the client comes again
            if name in PROPOSED:
                client_id, seq, _, trace = meta
                logged, submit = self.authorizer.meta_of(trace), server.way_of(rights)
                self._propose(request_id, name, args, client_id, seq, logged, submit)
            else:
                start(server, self, request_id, name, args, meta)
        except Exception as error:
            self.answer(request_id, server.contain(name, error))

    def _hold(self, request_id: int, name: str, args: list[Any]) -> None:
        """Keep a request until it is answered, and count a large one as memory in use."""
        size = len(pack(args))
        size = size if size > LARGE_ANSWER_BYTES else 0
        self._pending_bytes += size
        self._held[request_id] = name, args, size

    def _release(self, request_id: int, result: object) -> object:
        """Stop holding a request. Returns its result, or a refusal if the caller may not see it any
        more: the state that answers can be newer than the one that admitted the request."""
        name, args, size = self._held.pop(request_id)
        self._pending_bytes -= size
        row = REQUESTS.get(name)
        if row is None or row.kind is Kind.MUTATION or request_id not in self._pending:
            return result
        if isinstance(result, TremulaError) and not isinstance(result, Rejected):
            return result  # it says nothing about the state
        refusal = None if row.kind is Kind.DEED else self.authorizer.refusal(name, args)
        return refusal or self.authorizer.redacted(row, args, result)

    def _start_series(self, first_id: int, args: list[Any], raw_meta: Any, now: float) -> None:
        """Start requests that came as one, as one operation if that is possible. HOT."""
        try:
            series = Series.of(first_id, args, raw_meta)
        except Malformed as error:  # Nobody knows how many ids it has.
            raise ProtocolViolation(error) from None
        server = self._server
        if (
            server.inflight_bytes > server.limits.inflight_bytes_max
            or server.stopping
            or self.is_leaving
            or not self._may_all(series)
        ):
            self._start(series.requests(), now)  # to each its own answer
            return
        self._last_id = series.ids[-1]
        self._pending.update(dict.fromkeys(series.ids, self._due(now, series.timeout_ms)))
        assert self.rights is not None, "it has greeted"
        submit, meta = server.way_of(self.rights), self.authorizer.meta_of(None)
        for part in series.parts(server.gate.calls_max):
            operation = part.operation(self.principal, meta)
            size = len(operation)
            self._pending_bytes += size
            done = partial(self._all_mutated, part, size, meta)
            try:
                submit(operation, done)
            except Exception as error:
                done(server.contain(series.name, error))

    def _may_all(self, series: Series) -> bool:
        authorizer = self.authorizer
        try:
            check_structure(series.calls)
            return authorizer.admitted.grants is None or all(
                authorizer.may_start(series.name, call) for call in series.calls
            )
        except Exception:  # raised again, and reported, when each request is started by itself
            return False

    def _due(self, now: float, timeout_ms: int | None) -> tuple[float, int]:
        """The deadline that a timeout means, and the timeout in force."""
        limits = self._server.limits
        if timeout_ms is None:
            timeout_ms = limits.timeout_ms_default
        timeout_ms = min(timeout_ms, limits.timeout_ms_max)
        deadline = now + timeout_ms * 0.001
        if deadline < self._next_deadline:
            self._next_deadline = deadline
            self._server.watch_deadline(deadline)
        return deadline, timeout_ms

    def _take_one_way(self, request_id: int, name: str, args: list[Any]) -> None:
        if request_id != NO_REQUEST:
            raise ProtocolViolation(Malformed("request ids must rise"))
        try:
            start_one_way(self, name, args)
        except Exception as error:  # There is no id to answer to.
            raise ProtocolViolation(self._server.contain(name, error)) from None

    def _read_of(self, request_id: int, key: str) -> Read:
        if self.is_slow or self.authorizer.current_rights() is not self.rights:
            self._hold(request_id, GET, [key])
        return Read(request_id, partial(get, self._server, key), REQUESTS[GET])

    def _settle(self) -> None:
        """Bring the node's sum of bytes under way up to date (per chunk, not per request)."""
        change = self._pending_bytes - self._settled_bytes
        if change:
            self._server.inflight_bytes += change
            self._settled_bytes = self._pending_bytes

    def _start_reads(self) -> None:
        reads, gets, unconfirmed = self._reads, self.gets, self._unconfirmed
        if reads or gets or unconfirmed:
            self._reads, self.gets, self._unconfirmed = [], [], []
            self._server.count("reads_linearizable", len(gets))
            self._server.node.read_index(partial(self._serve_reads, reads, gets, unconfirmed))

    def _serve_reads(
        self,
        reads: list[Read],
        gets: list[tuple[int, str]],
        unconfirmed: list[Unconfirmed],
        error: TremulaError | None,
    ) -> None:
        if error is not None:
            for waiting in (reads, gets, unconfirmed):
                for request in waiting:
                    self.answer(request[0], error)
            return
        self._serve_gets(gets)
        if unconfirmed:
            for request in unconfirmed:
                self._start_confirmed(*request)
            self._settle()
            self._start_reads()
        for read in reads:
            self._server.run_read(self, read)
            # A large answer leaves at once, so that `is_slow` sees it before the next read.
            if self._answers and len(self._answers[-1]) > LARGE_ANSWER_BYTES:
                self.flush()

    def _serve_gets(self, gets: list[tuple[int, str]]) -> None:
        """Answer from the applied state while the client takes its answers. HOT."""
        get, answer, is_slow = self._server.node.machine.get, self.answer, self.is_slow
        has_other_rights = self.authorizer.current_rights() is not self.rights
        for request_id, key in gets:
            if is_slow or has_other_rights:
                self._server.run_read(self, self._read_of(request_id, key))
                continue
            row = get(key)
            answer(request_id, row)
            if row is not None and len(row.value or b"") > LARGE_ANSWER_BYTES:
                self.flush()
                is_slow = self.is_slow
            elif len(self._answers) >= READS_PER_WRITE:
                self.flush()

    def _mutated(self, request_id: int, size: int, name: str, result: object) -> None:
        self._pending_bytes -= size
        self.answer(request_id, result, name)

    def _all_mutated(self, series: Series, size: int, meta: LoggedMeta, results: object) -> None:
        """Each of them has a result, or all the same error. HOT."""
        self._pending_bytes -= size
        if isinstance(results, list):
            self._answer_all(series, results)
        elif isinstance(results, Rejection):
            # None of them happened: veto rules refuse one or have not been asked, or the caller's
            # rights have changed. Or a leader of the first release has written an entry of version
            # 1, which does not have it (cluster/machine/first_entries.py).
            assert self.rights is not None, "it has greeted"
            submit = self._server.way_of(self.rights)
            for request_id, name, call, (client_id, seq, _) in series.requests():
                try:
                    self._propose(request_id, name, call, client_id, seq, meta, submit)
                except Exception as error:
                    self.answer(request_id, self._server.contain(name, error))
        else:
            for request_id in series.ids:
                self.answer(request_id, results)
