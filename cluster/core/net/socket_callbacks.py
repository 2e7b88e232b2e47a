"""Handle received bytes where trio waits for sockets, without waking a task (ADR 0062).

Each hop of a write would otherwise cost a system call and a pass of trio's scheduler. This uses
private names of trio, whose minor version is pinned. Without `install`, as in the simulator, or
without epoll, as on macOS, the same callbacks run in their tasks.

`install` wraps trio's I/O manager in a `_Poller`, which has an epoll of its own for the sessions'
sockets and for trio's epoll. A task that calls `receive_while` registers its socket there and
sleeps. When bytes arrive, the poller calls `feed` directly, with that task set as trio's current
one.
"""

import select
from collections.abc import Callable
from time import monotonic
from typing import Any

import trio

from tremula.net.byte_session import TcpSession, TlsSession
from tremula.net.dialer import Session
from tremula.private_names import of_trio

if hasattr(select, "epoll"):
    of_trio.check_for_socket_callbacks()
    from trio._core._run import GLOBAL_RUN_CONTEXT

    _new_epoll = select.epoll
    _READABLE = select.POLLIN  # the same as EPOLLIN

WAIT_S_MAX = 3600.0  # there may be no deadline, but epoll needs a finite number
TURN_S_MIN, TURN_S_MAX = 0.01, 0.05
"""Clients are read for as long as peers, timers and tasks had since their last turn, within these
bounds. With less, requests would wait in the sockets, where nothing can refuse or pass them."""

Feed = Callable[[bytes], bool]
"""Handles a chunk, and returns whether it accepts more."""

_poller: trio.lowlevel.RunVar[_Poller | None] = trio.lowlevel.RunVar("poller", None)


def install() -> None:
    """Serve `receive_while` by callbacks for the rest of this `trio.run`."""
    if hasattr(select, "epoll"):
        runner: Any = GLOBAL_RUN_CONTEXT.runner
        runner.io_manager = _Poller(runner)
        _poller.set(runner.io_manager)


async def receive_while(session: Session, feed: Feed, *, is_peer: bool = False) -> bool:
    """Pass each chunk to `feed`. Return True once it declines more, or False at the session's end.

    Raises what `feed` raises. While many sockets are ready, those of peers go first.
    """
    if (poller := _poller.get()) is None or session.closed:
        while chunk := await session.receive():
            if not feed(chunk):
                return True
        return False
    assert isinstance(session, TcpSession | TlsSession), "only real nodes install the poller"
    return await _Reader(poller, session, feed, is_peer).run()


class _Reader:
    """One call of `receive_while`, whose task sleeps meanwhile."""

    def __init__(
        self, poller: _Poller, session: TcpSession | TlsSession, feed: Feed, is_peer: bool
    ) -> None:
        self.is_peer = is_peer
        self.turn_at = -1.0 if is_peer else 0.0  # of the ready sockets, the earliest is read first
        self._poller, self._session, self._feed = poller, session, feed
        self._tcp = session.tcp if isinstance(session, TlsSession) else session
        self._task = trio.lowlevel.current_task()
        self._result: bool | Exception = False

    async def run(self) -> bool:
        try:
            self._poller.epoll.register(self._tcp.fileno(), _READABLE)
        except OSError as error:
            self._tcp.close(f"receive failed: {error}")
            return False
        self._poller.readers[self._tcp.fileno()] = self
        self._tcp.on_close = self._finish
        await trio.lowlevel.wait_task_rescheduled(self._unregister)
        try:
            if isinstance(self._result, Exception):
                raise self._result
            return self._result
        finally:
            self._result = False  # an error would form a cycle with its traceback

    def on_readable(self) -> None:
        """Hot path."""
        GLOBAL_RUN_CONTEXT.task = self._task
        try:
            chunk = self._session.receive_nowait()
            if not chunk or self._task.context.run(self._feed, chunk):
                return
            self._result = True
        except Exception as error:
            self._result = error
        finally:
            del GLOBAL_RUN_CONTEXT.task
        self._finish()

    def _finish(self) -> None:
        if self._tcp.on_close is not None:  # otherwise it has ended already
            self._unregister()
            trio.lowlevel.reschedule(self._task)

    def _unregister(self, raise_cancel: object = None) -> trio.lowlevel.Abort:
        self._tcp.on_close = None
        self._poller.epoll.unregister(self._tcp.fileno())
        del self._poller.readers[self._tcp.fileno()]
        return trio.lowlevel.Abort.SUCCEEDED


class _Poller:
    """Wraps trio's I/O manager, and waits for it and for the readers' sockets together."""

    def __init__(self, runner: Any) -> None:
        self._runner, self._manager = runner, runner.io_manager
        self._manager_descriptor = self._manager._epoll.fileno()
        self.process_events = self._manager.process_events
        self.readers: dict[int, _Reader] = {}
        self._turn_ended_at = 0.0
        self.epoll = _new_epoll()
        self.epoll.register(self._manager_descriptor, _READABLE)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._manager, name)

    def get_events(self, timeout: float) -> Any:
        """Serve the readers until trio has a socket, a task or a deadline to attend to."""
        runner, readers = self._runner, self.readers
        while events := self.epoll.poll(timeout, len(readers) + 1):
            is_manager_ready = False
            if len(events) > 2:
                events = self._serve_in_turns(events)
            for descriptor, _ in events:
                if (reader := readers.get(descriptor)) is not None:
                    reader.on_readable()
                elif descriptor == self._manager_descriptor:
                    is_manager_ready = True
            if is_manager_ready:
                return self._manager.get_events(0)
            left_s = runner.deadlines.next_deadline() - runner.clock.current_time()
            timeout = min(left_s, WAIT_S_MAX)
            if runner.runq or timeout <= 0:
                break
        return []

    def _serve_in_turns(self, events: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Serve the peers, and then clients for a turn. Return the events that are no reader's.

        A client's next turn is later the longer its last one took. epoll reports the rest again.
        """
        readers = self.readers
        others = [event for event in events if event[0] not in readers]
        ready = sorted(
            (readers[number].turn_at, number) for number, _ in events if number in readers
        )
        turn_s = 0.0
        for _, descriptor in ready:
            if (reader := readers.get(descriptor)) is None:
                continue  # an earlier one has closed it
            began = monotonic()
            reader.on_readable()
            if not reader.is_peer:
                spent_s = monotonic() - began
                reader.turn_at = began + spent_s * len(ready)
                others_s = began - self._turn_ended_at - turn_s
                turn_s += spent_s
                if turn_s > TURN_S_MIN and turn_s > min(others_s, TURN_S_MAX):
                    break
        self._turn_ended_at = monotonic()
        return others
