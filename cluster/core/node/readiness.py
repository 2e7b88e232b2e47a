"""Decide whether a node is ready, for `/readyz`.

A rolling restart stops the next node as soon as the previous one is ready. So a node is ready only
when it has applied everything that was committed, and any other node can stop without losing the
majority. It must be connected to all voters, or to a majority for long enough that the others had
time to connect. It also waits until its handlers are registered, because a new one would miss the
events before that.
"""

from collections.abc import Callable
from math import inf
from typing import Final

import trio

from cluster.core.raft.core import Core
from cluster.core.raft.transport import Transport
from tremula.runtime.tasks.callback_result import Done, await_callback

SETTLES_S: Final = 5.0
"""How long a node waits for voters beyond a majority, since one may be down permanently, and for
the registration of its handlers, which a cluster without space may refuse."""
LAGS_AFTER_S: Final = 1.0
"""A node that had no leader for longer than an election takes may have fallen behind."""
BACKOFF_S: Final = 0.05  # between two failed reads


class Readiness:
    """The readiness of one node. `read_index` requests a linearizable read, as clients do."""

    def __init__(
        self,
        core: Core,
        links: Transport,
        read_index: Callable[[Done], None],
        handlers_registered: trio.Event,
    ) -> None:
        self._core = core
        self._links = links
        self._read_index = read_index
        self._handlers_registered = handlers_registered
        self._first_caught_up_at = inf
        self._settles_at = trio.current_time() + SETTLES_S
        self._leaderless_since: float | None = None
        self.has_caught_up = False
        self._lags = trio.Event()

    def leader_changed(self) -> None:
        """Note that the leader has changed or is gone."""
        now = trio.current_time()
        if self._core.leader is None:
            self._leaderless_since = self._leaderless_since or now
        elif self._leaderless_since is not None:
            if now - self._leaderless_since > LAGS_AFTER_S:
                self.has_caught_up = False
                self._lags.set()
            self._leaderless_since = None

    async def run(self) -> None:
        """Track whether this node has caught up, until cancelled."""
        while True:
            self._lags = trio.Event()
            refusal = await await_callback(self._read_index)  # None: this node has caught up
            self.has_caught_up = refusal is None and not self._lags.is_set()
            if self.has_caught_up:
                self._first_caught_up_at = min(self._first_caught_up_at, trio.current_time())
                await self._lags.wait()
            await trio.sleep(BACKOFF_S)

    def problem(self) -> str | None:
        """Return why clients should avoid this node and no other may be restarted now, or None."""
        core = self._core
        voters = core.members.voters
        missing = [v for v in voters if v != core.name and not self._links.is_up(v)]
        cut_off = core.name in voters and len(voters) - len(missing) < core.members.quorum
        if cut_off or core.leader is None:
            errors = [self._links.connection_error(voter) for voter in missing]
            what = "no majority" if cut_off else "no leader"
            return f"{what}: {'; '.join(errors)}" if errors else what
        if core.needs_snapshot and not core.is_leader:
            return "waiting for a snapshot from the leader"
        if not self.has_caught_up:
            return "catching up with the others"
        if not missing:
            self._settles_at = trio.current_time()
        elif trio.current_time() < self._settles_at:
            return f"not yet connected to {', '.join(missing)}"
        has_waited = trio.current_time() >= self._first_caught_up_at + SETTLES_S
        if not (self._handlers_registered.is_set() or has_waited):
            return "registering its handlers"
        return None
