"""Whether a node does its part in the cluster: what `/readyz` says.

By the book the next node is restarted as soon as the one before it is ready. So a node is ready
when it has everything that was committed, and when any other node may go without the majority
being lost: it is connected to all voters, or to a majority for as long as the others had time to
dial.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from cluster.callback_result import Done, answer_of
from cluster.raft.core import Core
from cluster.raft.transport import Transport

SETTLES_S: Final = 5.0
"""So long a node that starts waits for voters beyond a majority: one may be down for good."""
LAGS_AFTER_S: Final = 1.0
"""A node that had no leader for longer than an election takes may have missed a lot."""
PAUSE_S: Final = 0.05  # between two reads that were refused


class Readiness:
    """One node's. `read_index` asks for a linearizable read, as clients do."""

    def __init__(
        self, name: str, core: Core, links: Transport, read_index: Callable[[Done], None]
    ) -> None:
        self._name = name
        self._core = core
        self._links = links
        self._read_index = read_index
        self._settles_at = trio.current_time() + SETTLES_S
        self._leaderless_since: float | None = None
        self._has_caught_up = False
        self._lags = trio.Event()

    def leader_changed(self) -> None:
        """There is another leader, or none any more."""
        now = trio.current_time()
        if self._core.leader is None:
            self._leaderless_since = self._leaderless_since or now
        elif self._leaderless_since is not None:
            if now - self._leaderless_since > LAGS_AFTER_S:
                self._has_caught_up = False
                self._lags.set()
            self._leaderless_since = None

    async def run(self) -> None:
        """Find out, until cancelled, whether this node has what the others have."""
        while True:
            self._lags = trio.Event()
            refusal = await answer_of(self._read_index)  # None: what was committed is applied here
            self._has_caught_up = refusal is None and not self._lags.is_set()
            if self._has_caught_up:
                await self._lags.wait()
            await trio.sleep(PAUSE_S)

    def problem(self) -> str | None:
        """Why the next node had better not be restarted now, nor clients be sent here; or None."""
        core = self._core
        voters = core.members.voters
        missing = [v for v in voters if v != self._name and not self._links.is_up(v)]
        cut_off = self._name in voters and len(voters) - len(missing) < core.members.quorum
        if cut_off or core.leader is None:
            troubles = [self._links.connection_error(voter) for voter in missing]
            what = "no majority" if cut_off else "no leader"
            return f"{what}: {'; '.join(troubles)}" if troubles else what
        if not self._has_caught_up:
            return "catching up with the others"
        if not missing:
            self._settles_at = trio.current_time()
        elif trio.current_time() < self._settles_at:
            return f"not yet connected to {', '.join(missing)}"
        return None
