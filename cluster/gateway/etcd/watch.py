"""etcd's Watch service.

One call carries many watches. The node decides what each watch gets
(cluster/features/etcd/watch_stream.py). This module assigns watch ids, and converts the messages.

Each call has two tasks. `read` creates and cancels watches. `write` sends the responses, which the
`on_*` callbacks put into an outbox. The node sends only a limited *window* of bytes ahead. A
function that follows the events in the outbox reopens it, so a slow client slows down its own
stream.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from time import monotonic
from typing import Any, Final

from cluster.gateway.etcd import messages as pb
from cluster.gateway.etcd.call import EtcdCall
from cluster.gateway.etcd.errors import COMPACTED, PERMISSION_DENIED, Code, EtcdError
from cluster.gateway.etcd.kv import key_value
from cluster.gateway.etcd.watch_backlog import WatchBacklog
from tremula.client.api.events.etcd_watch import Watch, WatchStream
from tremula.errors import Compacted, Forbidden, LimitExceeded, TremulaError
from tremula.protocol import LOCAL

Send = Callable[[pb.Message], Awaitable[None]]

NO_WATCH: Final = -1
"""The id in a response for a watch that was refused, or for all watches."""
FRAGMENT_BYTES: Final = 1536 * 1024
NOTIFY_S: Final = 5.0
"""How long a watch with `progress_notify` stays silent. kubeadm configures etcd like this."""
COMPACTED_IDS_MAX: Final = 1_000
_FILTERS: Final = {0: "no_put", 1: "no_delete"}
_DELETE: Final = 1
# The most that protobuf adds to each event, and to a whole response.
_FIELD_BYTES, _HEADER_BYTES = 4, 64
_EMPTY_RANGE: Final = "mvcc: watcher range is empty"
_DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
_TOO_SLOW: Final = "tremula: the watcher does not read its events; resume after the last one"
_FORBIDDEN: Final = f"rpc error: code = PermissionDenied desc = {PERMISSION_DENIED.text}"
_BACKLOG: Final = WatchBacklog()


async def watch(call: EtcdCall, requests: AsyncIterator[pb.Message], send: Send) -> None:
    """Serve a stream of watches. The end of the requests ends no watch."""
    session = _Session(call)
    reader = asyncio.create_task(session.read(requests))
    writer = asyncio.create_task(session.write(send))
    try:
        await session.failure
    finally:
        session.close()
        reader.cancel()
        writer.cancel()


class _Session:
    """One call of Watch.

    The stream from the node calls the `on_` methods. `_BACKLOG`, which limits the unsent events of
    all calls, calls `resume` and `close_stalled`.
    """

    def __init__(self, call: EtcdCall) -> None:
        self.failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._call = call
        self._watches: dict[int, Watch] = {}
        self._fragmented: set[int] = set()
        self._notified_s: dict[int, float] = {}  # the last response, for `progress_notify`
        self._compacted: deque[int] = deque(maxlen=COMPACTED_IDS_MAX)  # in use until cancelled
        self._next_id = 0
        self._revision = 0  # the newest that a node has reported
        self._refusal: asyncio.Future[str | None]  # of the watch that is being created
        self._outbox: asyncio.Queue[pb.Message | Callable[[], None]] = asyncio.Queue()
        self._stream = WatchStream(call.client.dispatcher, self)

    def close(self) -> None:
        self._stream.close()
        _BACKLOG.remove(self)
        while not self._outbox.empty():  # reference cycles would keep it until a collection
            self._outbox.get_nowait()

    def resume(self) -> None:
        """Reopen the stream from the node, now that the backlog has space again."""
        self._stream.open()

    def close_stalled(self) -> None:
        """End the call to free memory, because its client has stopped reading."""
        self.fail(EtcdError(Code.UNAVAILABLE, _TOO_SLOW))

    async def read(self, requests: AsyncIterator[pb.Message]) -> None:
        """Serve one request at a time, so that a client that does not read cannot queue many."""
        try:
            async for request in requests:
                if request.HasField("create_request"):
                    await self._create(request.create_request)
                elif request.HasField("cancel_request"):
                    await self._cancel(request.cancel_request.watch_id)
                elif request.HasField("progress_request"):
                    self._stream.request_progress()
                sent = asyncio.Event()
                self._outbox.put_nowait(sent.set)
                await sent.wait()
        except Exception as error:
            self.fail(error)

    async def write(self, send: Send) -> None:
        """Send the messages of the outbox, and call the functions between them."""
        try:
            while True:
                item = await self._outbox.get()
                if callable(item):
                    item()
                else:
                    await send(item)
        except asyncio.CancelledError:
            pass  # the task would keep the traceback, and with it the message
        except Exception as error:
            self.fail(error)

    async def _create(self, request: pb.Message) -> None:
        if request.start_revision < 0:
            reason: str | None = COMPACTED.text
        elif request.range_end not in (b"", b"\0") and request.key >= request.range_end:
            reason = _EMPTY_RANGE
        elif request.watch_id and self._is_in_use(request.watch_id):
            reason = _DUPLICATE_ID
        else:
            reason = await self._open(request)
        if reason is not None:
            await self._respond_canceled(NO_WATCH, created=True, cancel_reason=reason)

    async def _open(self, request: pb.Message) -> str | None:
        """Start a watch, or return why the node has refused it."""
        while not request.watch_id and self._is_in_use(self._next_id):
            self._next_id += 1
        watch_id = request.watch_id or self._next_id
        options = [name for number, name in _FILTERS.items() if number in request.filters]
        if request.prev_kv:
            options.append("prev_kv")
        key, end = request.key or b"\0", request.range_end
        self._watches[watch_id] = Watch(
            self._stream, watch_id, key, end, request.start_revision, options
        )
        if request.fragment:
            self._fragmented.add(watch_id)
        if request.progress_notify:
            self._notified_s[watch_id] = monotonic()
        self._refusal = asyncio.get_running_loop().create_future()
        self._stream.add(self._watches[watch_id])
        reason = await asyncio.shield(self._refusal)
        if reason is None and not request.watch_id:
            self._next_id += 1
        return reason

    async def _cancel(self, watch_id: int) -> None:
        if watch_id in self._compacted:
            self._compacted.remove(watch_id)
        elif watch_id in self._watches:
            self._stream.cancel(self._forget(watch_id))
        else:
            return
        await self._respond_canceled(watch_id)

    async def _respond_canceled(self, watch_id: int, **fields: Any) -> None:
        """Respond with the current revision, which a quiet stream does not know."""
        status = await self._call.request("etcd.status", [LOCAL])
        self._respond(watch_id, status["revision"], canceled=True, **fields)

    def _is_in_use(self, watch_id: int) -> bool:
        return watch_id in self._watches or watch_id in self._compacted

    def _forget(self, watch_id: int) -> Watch:
        self._fragmented.discard(watch_id)
        self._notified_s.pop(watch_id, None)
        return self._watches.pop(watch_id)

    def _respond(self, watch_id: int, revision: int | None = None, **fields: Any) -> None:
        self._revision = max(self._revision, revision or 0)
        header = self._call.header_fields(self._revision if revision is None else revision)
        self._outbox.put_nowait(pb.WatchResponse(header=header, watch_id=watch_id, **fields))

    def fail(self, error: Exception) -> None:
        self.close()
        if not self.failure.done():
            self.failure.set_exception(error)

    def _release(self, size: int) -> None:
        _BACKLOG.sent(self, size)
        self._stream.release(size)

    def on_created(self, watch: Watch, revision: int) -> None:
        """Confirm a watch that the node has accepted, and let `_open` return."""
        self._respond(watch.id, revision, created=True)
        self._refusal.set_result(None)

    def on_changes(self, watch: Watch, revision: int, changes: list[Any], size: int) -> bool:
        """Queue changes for the client, or return False if the backlog is full.

        False closes the stream from the node, which delivers the changes again after `resume`.
        """
        if not _BACKLOG.admit(self, size):
            return False
        events = [_event(*change[:4]) for change in changes]
        *fragments, last = _fragments(events) if watch.id in self._fragmented else (events,)
        for fragment in fragments:
            self._respond(watch.id, revision, events=fragment, fragment=True)
        self._respond(watch.id, revision, events=last)
        self._outbox.put_nowait(partial(self._release, size))
        if watch.id in self._notified_s:
            self._notified_s[watch.id] = monotonic()
        return True

    def on_progress(self, revision: int) -> None:
        self._respond(NO_WATCH, revision)

    def on_bookmark(self, revision: int) -> None:
        """Note how far the node has read, and notify idle watches with `progress_notify`."""
        self._revision = max(self._revision, revision)
        if not self._outbox.empty():
            return
        now = monotonic()
        for watch_id, notified_s in self._notified_s.items():
            watch = self._watches[watch_id]
            if now - notified_s >= NOTIFY_S and watch.is_created and watch.position == revision + 1:
                self._notified_s[watch_id] = now
                self._respond(watch_id, revision)

    def on_end(self, watch: Watch | None, error: TremulaError) -> None:
        """Cancel a watch that is compacted or refused. Any other error ends the whole call."""
        if watch is None or not isinstance(error, Compacted | Forbidden | LimitExceeded):
            self.fail(error)
            return
        self._forget(watch.id)
        reason = _FORBIDDEN if isinstance(error, Forbidden) else str(error)
        if isinstance(error, Compacted):
            self._compacted.append(watch.id)
            self._revision = max(self._revision, error.first_revision)
            self._respond(watch.id, canceled=True, compact_revision=error.first_revision)
        elif watch.is_created:
            self._respond(watch.id, canceled=True, cancel_reason=reason)
        else:
            self._refusal.set_result(reason)


def _event(revision: int, key: bytes, kv: list[Any] | None, prev: list[Any] | None) -> pb.Message:
    previous = prev and key_value(prev)
    if kv is not None:
        return pb.Event(kv=key_value(kv), prev_kv=previous)
    return pb.Event(type=_DELETE, kv=pb.KeyValue(key=key, mod_revision=revision), prev_kv=previous)


def _fragments(events: list[pb.Message]) -> Iterator[list[pb.Message]]:
    """Split events into lists below FRAGMENT_BYTES, except that an event is never split."""
    first = size = 0
    for at, event in enumerate(events):
        event_size = event.ByteSize() + _FIELD_BYTES
        size += event_size
        if size + _HEADER_BYTES >= FRAGMENT_BYTES and at > first:
            yield events[first:at]
            first, size = at, event_size
    yield events[first:]
