"""A private copy of PySyncObj, and the small objects that it depends on.

The module is loaded under another name, so that giving it our clock does not affect a program that
uses PySyncObj itself. Its sockets, threads, poller, files and pickle are never used.
"""

from __future__ import annotations

import importlib.util
import sys
import zlib
from collections.abc import Callable
from functools import lru_cache
from types import ModuleType
from typing import Any

Message = dict[str, Any]
"""A message between nodes: a map with a `type`."""


class Now:
    """The time that PySyncObj's clock function returns. Set on every call into consensus."""

    value = 0.0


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
    module.monotonicTime = lambda: Now.value  # type: ignore[attr-defined]
    module.createJournal = lambda journal: journal  # type: ignore[attr-defined]
    module.createPoller = lambda kind: _NoPoller()  # type: ignore[attr-defined]
    module.pickle = None  # type: ignore[attr-defined]  # nothing may reach it
    return module


class _NoPoller:
    def poll(self, timeout: float) -> None:
        """Do nothing: the caller delivers the messages."""


_stock = _private_copy()
SyncObj, SyncObjConf = _stock.SyncObj, _stock.SyncObjConf
FOLLOWER: int = _stock._RAFT_STATE.FOLLOWER
LEADER: int = _stock._RAFT_STATE.LEADER


class Peer(_stock.Node):  # type: ignore[misc, name-defined]
    """PySyncObj's node, with a hash that is stable across processes so that seeds replay."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._hash = zlib.crc32(name.encode())

    def __hash__(self) -> int:
        return self._hash


@lru_cache(maxsize=256)
def peer_of(name: str) -> Peer:
    """Return a cached node object, since every message needs one."""
    return Peer(name)


class Outbox(_stock.Transport):  # type: ignore[misc, name-defined]
    """PySyncObj's transport interface, which passes messages to a callback."""

    ready = True

    def __init__(self, send: Callable[[str, Message], None]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Any, message: Message) -> None:
        self._send(node.id, message)

    def destroy(self) -> None:
        """Nothing to close."""
