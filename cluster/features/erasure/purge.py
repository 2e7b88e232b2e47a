"""Remove what a finished erasure has left in this node's files, and report that to the cluster.

An erasure deletes values from the replicated state, but their bytes stay in the Raft log, in WAL
files, in free pages and in the unused parts of pages. So each node *purges* its files: it scrubs
the Raft log and rewrites the state. Its report also lists *leftovers*, which are old copies of the
databases that an operator must delete.

The report is the only record of a purge. So a node that crashes before it, was down, or has a new
data directory purges when it sees that its report is missing.
"""

import os
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Final

import trio

from cluster.core.net.listener import OUT_OF_DESCRIPTORS
from cluster.core.node.local_client import LocalClient
from cluster.core.node.replica import Replica
from cluster.core.storage.datadir import INCOMING, LOG, STATE
from cluster.core.storage.housekeeping import Housekeeping
from cluster.core.system.findings import Finding
from cluster.features.erasure import queries, table
from cluster.features.erasure.table import Purge
from tremula.errors import TremulaError
from tremula.limits.keys import ERASURE_LEFTOVERS_MAX

POLL_INTERVAL_S: Final = 1.0  # for deleted copies, and for erasures that a snapshot brings
TEMPORARY_POLL_INTERVAL_S: Final = 0.25
RETRY_S: Final = 2.0
_LIVE: Final = frozenset(f"{name}{end}" for name in (LOG, STATE) for end in ("", "-wal", "-shm"))
_COPIES: Final = (LOG, STATE, "forgotten-")
_TEMPORARY: Final = f"{STATE}.copy-"


@dataclass(eq=False, repr=False)
class Purger:
    """A task that purges this node's data directory after each erasure."""

    replica: Replica
    housekeeping: Housekeeping
    client: LocalClient
    rewrite_state: Callable[[], Awaitable[object]]
    on_erased: Callable[[int], None]  # gets a revision up to which events in memory may be outdated

    def __post_init__(self) -> None:
        self._steps = self._scrubbed_to = 0
        self._purged: Purge | None = None  # the last purge of this process
        self._stepped = trio.Event()

    def applied(self) -> None:
        """Wake `run` if the count of applied erasure steps has changed. Hot path."""
        machine = self.replica.machine
        if (steps := machine.operations["erasure.step"][0]) != self._steps:
            self._steps = steps
            self.on_erased(machine.revision)
            self._stepped.set()

    def findings(self) -> Iterator[Finding]:
        """Report unfinished erasures. Only the leader does, so that each is listed once."""
        core = self.replica.core
        if core is not None and core.leader in (None, self.replica.name):
            yield from queries.findings(self.replica.machine)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            with trio.move_on_after(POLL_INTERVAL_S):
                await self._stepped.wait()
                self._stepped = trio.Event()
            last = table.last_finished(self.replica.machine.connection)
            if last is not None and last.done_index is not None:
                await self._catch_up(last.id, last.done_index)

    async def _catch_up(self, erasure_id: int, done_index: int) -> None:
        """Purge unless that was done for this erasure, and report any change to the cluster."""
        directory = self.replica.directory
        uid = directory.identity.uid
        if uid not in table.member_uids(self.replica.machine.connection):
            return
        reported = table.purge_of(self.replica.machine.connection, uid)
        purge = self._purged or reported
        if purge.erasure_id < erasure_id:
            try:
                await self._purge(done_index)
                purge = self._purged = Purge(erasure_id, await self._copies(), None)
            except TremulaError as error:
                purge = purge._replace(problem=f"it cannot rewrite {STATE}: {error.message()}")
        remaining = [name for name in purge.leftovers if (directory.path / name).exists()]
        if len(purge.leftovers) == ERASURE_LEFTOVERS_MAX:  # the list may have been cut
            remaining = await self._copies()
        purge = purge._replace(leftovers=remaining)
        if purge != reported:
            await self.client.propose("erasure.purged", [uid, *purge])
        if purge.problem is not None:
            await trio.sleep(RETRY_S)

    async def _purge(self, done_index: int) -> None:
        """Scrub the Raft log, rewrite the state, and wait until temporary copies are gone."""
        engine = self.replica.engine
        assert engine is not None, "the node has a state"
        self.on_erased(self.replica.machine.revision)  # a snapshot may have skipped the steps
        if self._scrubbed_to < done_index:
            await self.housekeeping.scrub_log(done_index)
            self._scrubbed_to = done_index
        await self.rewrite_state()
        engine.snapshots.close()  # transfers start again, with snapshots that have no remains
        for name in await self._list_directory():
            path = self.replica.directory.path / name
            while name.startswith(_TEMPORARY) and path.exists():  # noqa: ASYNC110
                await trio.sleep(TEMPORARY_POLL_INTERVAL_S)

    async def _copies(self) -> list[str]:
        """List copies of the databases. The node does not delete them: one may be the last copy of
        data that the cluster has lost."""
        names = await self._list_directory()
        others = (n for n in names if n not in _LIVE and not n.startswith((_TEMPORARY, INCOMING)))
        copies = sorted(name for name in others if name.startswith(_COPIES))
        return copies[:ERASURE_LEFTOVERS_MAX]

    async def _list_directory(self) -> list[str]:
        """List the data directory, as soon as a file descriptor is free."""
        while True:
            try:
                return os.listdir(self.replica.directory.path)
            except OSError as error:
                if error.errno not in OUT_OF_DESCRIPTORS:
                    raise
            await trio.sleep(RETRY_S)
