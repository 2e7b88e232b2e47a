"""What a node itself asks of its cluster: a client in the process, without a socket.

One rule for trying again: an attempt that is not answered for ATTEMPT_S, or fails with an error,
may be repeated after a pause. `submit` does so under one (client_id, request_seq) until the answer
is definite: it applies once. `propose` makes one attempt without a number, for what the node
proposes again as long as the state asks for it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

import trio

from cluster.callback_result import Done, answer_of
from cluster.errors import OutcomeUnknown, Rejected, Timeout, TremulaError
from cluster.machine import operations
from hooks.ports import Unavailable
from pubsub.rejection import Rejection

SYSTEM: Final = "system"
ATTEMPT_S: Final = 2.0
PAUSE_MIN_S, PAUSE_MAX_S = 0.02, 0.5
PATIENCE_S: Final = 30.0  # Raft elects in a second
SESSIONS_MAX: Final = 16


class _Session:
    """One session of the cluster: its number, and that of the last request in it."""

    def __init__(self) -> None:
        self.client_id = 0
        self.seq = 0
        self.opening = trio.Lock()


class OwnClient:
    """`start(operation, done)` replicates a packed operation and answers once."""

    def __init__(self, name: str, start: Callable[[bytes, Done], None], random: Random) -> None:
        self.principal = f"hooks@{name}"
        self._start = start
        self._random = random
        self._sessions: dict[str, _Session] = {}  # a session belongs to whoever asks in it

    async def submit(
        self, name: str, arguments: Sequence[object], *, actor: str | None = None
    ) -> Any:
        """Apply an operation once; its result or a Rejection. Raises Unavailable when it gives up:
        the operation may have been applied, or may be later."""
        actor = actor or self.principal
        session = self._session_of(actor)
        with trio.move_on_after(PATIENCE_S):
            while True:
                client_id = await self._open(session, actor)
                session.seq += 1
                packed = operations.pack(client_id, session.seq, name, list(arguments), actor)
                result, certain = await self._repeat(packed)
                if not (isinstance(result, Rejection) and result.code == "session_expired"):
                    return result
                session.client_id = 0
                if not certain:
                    raise Unavailable(f"{name}: the session ended while it was under way")
        raise Unavailable(f"{name}: no answer within {PATIENCE_S:.0f} s")

    async def deed(self, principal: str, name: str, arguments: Sequence[object]) -> Any:
        """The result of an operation in the name of whoever asked this node for it; raises what
        there is to answer otherwise."""
        try:
            result = await self.submit(name, arguments, actor=principal)
        except Unavailable:
            raise Timeout(int(PATIENCE_S * 1000)) from None
        if isinstance(result, Rejection):
            raise Rejected.of(result)
        return result

    async def open_session(self) -> int:
        """A session of its own, for whoever numbers requests himself."""
        return await self._open(_Session(), self.principal)

    async def propose(
        self, name: str, arguments: Sequence[object], *, actor: str = SYSTEM, hops: int = 0
    ) -> object:
        """One attempt: a result, a Rejection, or the TremulaError that ended it."""
        meta = [None, None, hops] if hops else None
        return await self._attempt(operations.pack(0, 0, name, list(arguments), actor, meta))

    def _session_of(self, actor: str) -> _Session:
        session = self._sessions.pop(actor, None) or _Session()
        self._sessions[actor] = session  # the last one is the one used last
        if len(self._sessions) > SESSIONS_MAX:
            del self._sessions[next(iter(self._sessions))]  # the cluster lets it expire
        return session

    async def _open(self, session: _Session, actor: str) -> int:
        async with session.opening:
            if not session.client_id:
                # opening twice leaves an idle session behind, which expires: no harm
                result, _ = await self._repeat(operations.pack(0, 0, "session.open", [], actor))
                if not isinstance(result, int):
                    raise Unavailable(f"no session: {result}")
                session.client_id, session.seq = result, 0
        return session.client_id

    async def _repeat(self, operation: bytes) -> tuple[Any, bool]:
        """The definite answer, and whether no earlier attempt can have been applied."""
        pause, certain = PAUSE_MIN_S, True
        while True:
            result = await self._attempt(operation)
            if not isinstance(result, TremulaError):
                return result, certain
            certain = certain and not isinstance(result, OutcomeUnknown)
            await trio.sleep(pause * (0.5 + self._random.random()))
            pause = min(pause * 2, PAUSE_MAX_S)

    async def _attempt(self, operation: bytes) -> object:
        with trio.move_on_after(ATTEMPT_S):
            return await answer_of(lambda done: self._start(operation, done))
        return Timeout(int(ATTEMPT_S * 1000))
