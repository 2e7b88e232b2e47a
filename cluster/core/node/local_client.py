"""The in-process client with which a node submits its own operations to the cluster.

An attempt that fails, or gets no response within ATTEMPT_TIMEOUT_S, may be retried after a backoff.
`submit` retries under one (client_id, request_seq) until the outcome is definite, so the operation
applies once. `propose` makes one attempt without a session, for operations that the node proposes
again for as long as the state requires them.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

import trio

from cluster.core.machine import operations
from cluster.core.machine.compared_values import with_digests
from cluster.core.server.dispatch import Check, check_step
from cluster.core.server.write_delays import WriteDelays
from hooks.ports import Unavailable
from tremula.errors import (
    RIGHTS_CHANGED,
    VETO_REEVALUATE_CODES,
    OutcomeUnknown,
    Rejected,
    Timeout,
    TremulaError,
)
from tremula.runtime.tasks.callback_result import Done, await_callback
from tremula.values.rejection import Rejection

SYSTEM: Final = "system"
ATTEMPT_TIMEOUT_S: Final = 2.0
BACKOFF_MIN_S, BACKOFF_MAX_S = 0.02, 0.5
TIMEOUT_S: Final = 30.0  # an election takes about a second
SESSIONS_MAX: Final = 16
_CHECK_AGAIN: Final = (RIGHTS_CHANGED, VETO_REEVALUATE_CODES[0])


class _Session:
    """A client session: its id, and the sequence number of its last request."""

    def __init__(self) -> None:
        self.client_id = 0
        self.seq = 0
        self.opening = trio.Lock()


class _Attempts:
    """The attempts at one request. A late success counts, or a slow cluster would complete none.

    A late rejection does not count, because a newer attempt may still succeed. Instead, the next
    attempt waits long enough for its own response.
    """

    def __init__(
        self, start: Callable[[bytes, Done], None], observe: Callable[[float], None]
    ) -> None:
        self._start = start
        self._observe = observe
        self._timeout_s = ATTEMPT_TIMEOUT_S
        self._successes: list[object] = []
        self._finish_newest: Done = lambda result: None

    async def make(self, operation: bytes) -> object:
        if self._successes:
            return self._successes[0]
        began, timeout_s = trio.current_time(), self._timeout_s
        with trio.move_on_after(timeout_s) as scope:
            result = await await_callback(partial(self._begin, operation, began))
        self._observe(trio.current_time() - began)
        return Timeout(int(timeout_s * 1000)) if scope.cancelled_caught else result

    def _begin(self, operation: bytes, began: float, finish: Done) -> None:
        self._finish_newest = finish
        self._start(operation, partial(self._on_result, began, finish))

    def _on_result(self, began: float, finish: Done, result: object) -> None:
        if isinstance(result, Rejection):
            self._timeout_s = max(self._timeout_s, 2 * (trio.current_time() - began))
        if isinstance(result, Rejection | TremulaError):
            finish(result)
        else:
            self._successes.append(result)
            self._finish_newest(result)


class LocalClient:
    """Submits through `start(operation, done)`, which replicates a packed operation."""

    def __init__(self, name: str, start: Callable[[bytes, Done], None], random: Random) -> None:
        self.principal = f"hooks@{name}"
        self.delays: WriteDelays | None = None  # set once the node has a state
        self.observe_write: Callable[[float], None] = lambda seconds: None  # of each attempt
        self.start = start  # a write gate may replace it
        self._random = random
        self._sessions: dict[str, _Session] = {}  # by actor: a session has one principal

    async def submit(
        self,
        name: str,
        arguments: Sequence[object],
        *,
        actor: str | None = None,
        check: Check | None = None,
    ) -> Any:
        """Apply an operation once, and return its result or a Rejection.

        Raise Unavailable on timeout, in which case the operation may have been applied or may still
        be.
        """
        actor = actor or self.principal
        if self.delays is not None and self.delays.is_on:
            await self.delays.wait(name, arguments)
        arguments = with_digests(name, arguments)
        session = self._session_of(actor)
        with trio.move_on_after(TIMEOUT_S):
            while True:
                client_id = await self._open(session, actor)
                session.seq += 1
                pack = partial(operations.pack, client_id, session.seq, name, [*arguments], actor)
                result, certain = await self._retry_until_definite(pack, check)
                if not (isinstance(result, Rejection) and result.code == "session_expired"):
                    return result
                session.client_id = 0
                if not certain:
                    raise Unavailable(f"{name}: the session ended during the request")
        raise Unavailable(f"{name}: no answer within {TIMEOUT_S:.0f} s")

    async def submit_as(self, principal: str, name: str, arguments: Sequence[object]) -> Any:
        """Apply an operation on behalf of a client that is still allowed to, and return its result.

        Raise the error to send to the client if it is rejected or times out.
        """
        try:
            result = await self.submit(name, arguments, actor=principal, check=check_step.get())
        except Unavailable:
            raise Timeout(int(TIMEOUT_S * 1000)) from None
        if isinstance(result, Rejection):
            raise Rejected.of(result)
        return result

    async def open_session(self) -> int:
        """Open a separate session, for a caller that numbers its own requests."""
        return await self._open(_Session(), self.principal)

    async def propose(
        self, name: str, arguments: Sequence[object], *, actor: str = SYSTEM, hops: int = 0
    ) -> object:
        """Make one attempt, and return its result, a Rejection or a TremulaError."""
        meta = [None, None, hops] if hops else None
        operation = operations.pack(0, 0, name, list(arguments), actor, meta)
        return await _Attempts(self.start, self.observe_write).make(operation)

    def _session_of(self, actor: str) -> _Session:
        session = self._sessions.pop(actor, None) or _Session()
        self._sessions[actor] = session  # the most recently used one is last
        if len(self._sessions) > SESSIONS_MAX:
            del self._sessions[next(iter(self._sessions))]  # it expires in the cluster
        return session

    async def _open(self, session: _Session, actor: str) -> int:
        async with session.opening:
            if not session.client_id:
                # Opening twice is harmless: the unused session expires.
                result, _ = await self._retry_until_definite(
                    partial(operations.pack, 0, 0, "session.open", [], actor)
                )
                if not isinstance(result, int):
                    raise Unavailable(f"no session: {result}")
                session.client_id, session.seq = result, 0
        return session.client_id

    async def _retry_until_definite(
        self, pack: Callable[[Any], bytes], check: Check | None = None
    ) -> tuple[Any, bool]:
        """Retry until the outcome is definite.

        Return it, and whether it is certain that no earlier attempt was applied.
        """
        backoff_s, certain, operation = BACKOFF_MIN_S, True, b""
        attempts = _Attempts(self.start, self.observe_write)
        while True:
            try:
                operation = operation or pack(check() if check else None)
            except TremulaError:
                if certain:
                    raise
                raise Unavailable("the caller lost its rights during the request") from None
            result = await attempts.make(operation)
            if isinstance(result, Rejection) and result.code in _CHECK_AGAIN:
                operation = b""  # its target or the veto rules have changed
            elif not isinstance(result, TremulaError):
                return result, certain
            certain = certain and not isinstance(result, OutcomeUnknown)
            await trio.sleep(backoff_s * (0.5 + self._random.random()))
            backoff_s = min(backoff_s * 2, BACKOFF_MAX_S)
