"""Terms, votes and elections (Raft §5.2, §5.4.1), which PySyncObj decides.

This is the only module that uses PySyncObj's private names (`_SyncObj__...`). It loads a private
copy of the library's module, so that a program that uses PySyncObj itself is not affected. The
library's sockets, threads, timers, files and pickle are never used.
"""

import importlib.util
import sys
import zlib
from collections.abc import Callable, Iterable
from types import ModuleType
from typing import Any

from pysyncobj.dns_resolver import DnsCachingResolver

from cluster.core.raft.log import LogEntry, LogStore
from cluster.core.raft.messages import Message


def _private_copy() -> ModuleType:
    """Load PySyncObj's core module under another name, and replace its clock and I/O."""
    spec = importlib.util.find_spec("pysyncobj.syncobj")
    if spec is None or spec.origin is None:
        raise ImportError("pysyncobj is not installed")
    name = "pysyncobj._tremula_core"
    own = importlib.util.spec_from_file_location(name, spec.origin)
    if own is None or own.loader is None:
        raise ImportError("pysyncobj cannot be loaded")
    module = importlib.util.module_from_spec(own)
    sys.modules[name] = module
    own.loader.exec_module(module)
    module.monotonicTime = lambda: 0.0  # type: ignore[attr-defined]
    module.createJournal = lambda journal: journal  # type: ignore[attr-defined]
    module.createPoller = lambda kind: _NoPoller()  # type: ignore[attr-defined]
    # Each new object writes its settings to the resolver, which the whole process would share.
    resolver = DnsCachingResolver(cacheTime=0, failCacheTime=0)
    module.globalDnsResolver = lambda: resolver  # type: ignore[attr-defined]
    module.pickle = None  # type: ignore[attr-defined]  # nothing may reach it
    return module


class _NoPoller:
    def poll(self, timeout: float) -> None:
        """Do nothing: the caller delivers the messages."""


_stock = _private_copy()


class _Peer(_stock.Node):  # type: ignore[misc, name-defined]
    """PySyncObj's node, with a hash that is stable across processes so that seeds replay."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._hash = zlib.crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash


class _Outbox(_stock.Transport):  # type: ignore[misc, name-defined]
    """PySyncObj's transport interface, which passes messages to a callback."""

    ready = True

    def __init__(self, send: Callable[[str, Message], None]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Any, message: Message) -> None:
        self._send(node.id, message)

    def destroy(self) -> None:
        """Nothing to close."""


class _Journal:
    """The part of PySyncObj's journal that elections use: the term, the vote and the last entry."""

    def __init__(self, log: LogStore) -> None:
        self._log = log

    def __len__(self) -> int:
        return 1

    def __getitem__(self, position: int) -> LogEntry:
        return self._log.last

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:
        self._log.set_term(term, voted_for)

    def getCurrentTerm(self) -> int:
        return self._log.term

    def getVotedForNodeId(self) -> str | None:
        return self._log.voted_for

    def getRaftCommitIndex(self) -> int:
        return 0  # so it applies nothing


class Election(_stock.SyncObj):  # type: ignore[misc, name-defined]
    """One node as a voter and as a candidate. The caller decides when it campaigns."""

    def __init__(self, name: str, log: LogStore, send: Callable[[str, Message], None]) -> None:
        self._has_won = False
        configuration = _stock.SyncObjConf(autoTick=False, journalFile=_Journal(log))
        super().__init__(_Peer(name), [], configuration, transport=_Outbox(send))

    @property
    def term(self) -> int:
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def is_candidate(self) -> bool:
        return bool(self._SyncObj__raftState == _stock._RAFT_STATE.CANDIDATE)

    def campaign(self, other_voters: Iterable[str]) -> bool:
        """Start the next term and request votes. Return whether this node's own is a majority."""
        self._has_won = False
        self._SyncObj__otherNodes = {_Peer(name) for name in other_voters}
        self._SyncObj__raftElectionDeadline = float("-inf")
        self._onTick()
        return self._has_won

    def receive(self, sender: str, message: Message) -> bool:
        """Handle a request for a vote, or a vote. Return whether it has won the election."""
        self._has_won = False
        self._SyncObj__onMessageReceived(_Peer(sender), message)
        return self._has_won

    def follow(self, term: int) -> None:
        """Stop campaigning, and adopt the term if it is newer."""
        if term > self.term:
            self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(_stock._RAFT_STATE.FOLLOWER)

    def use_up_vote(self, leader: str) -> None:
        """Grant no vote in this term, which has a leader."""
        if self._SyncObj__votedForNodeId is None:
            self._SyncObj__setCurrentTerm(self.term, leader)

    def _SyncObj__onBecomeLeader(self) -> None:
        """End the election. PySyncObj never leads, so it neither sends nor commits entries."""
        self._has_won = True
        self.follow(self.term)

    def _SyncObj__connectedToAnyone(self) -> bool:
        return True  # the pre-vote already reached a majority

    def _SyncObj__generateRaftTimeout(self) -> float:
        return float("inf")

    def _checkCommandsToApply(self) -> None:
        """Replaced: core.py appends the proposals."""

    def _SyncObj__tryLogCompaction(self) -> None:
        """Replaced: the log is compacted only up to a completed checkpoint of the state."""
