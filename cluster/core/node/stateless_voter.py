"""Take part in Raft without a state, while that is being repaired.

Votes and acknowledgements depend only on the log, which has its own checksums. So the node counts
for every quorum. It applies nothing, and therefore cannot compact its log. It campaigns too,
because it may have entries that the only other running voter lacks.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, NoReturn

import trio

from cluster.core.machine import state
from cluster.core.machine.corruption import SYMPTOMS, CorruptState
from cluster.core.raft.core import Core
from cluster.core.raft.driver import RaftDriver
from cluster.core.raft.engine import Engine
from cluster.core.raft.entry_format import VERSION
from cluster.core.raft.log import StorageFailed
from cluster.core.raft.membership import Membership
from cluster.core.raft.messages import Message
from cluster.core.raft.snapshot import SnapshotSource
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import DataDir
from pubsub.wall_clock import correction_at

LOG_GROWTH_BYTES_MAX: Final = 256 << 20
"""The limit on the log's growth while a node waits for a repair. The log is also in memory."""

MakeCore = Callable[[SqliteLog, int, Membership], Core]
"""Takes the log, the applied index, and the members at that index."""


class _Position(NamedTuple):
    """The fields of a state that Raft reads. It replaces the driver's state machine."""

    applied_index: int
    members: Membership
    steady_ms: int = 0
    elapsed_ms: int = 0
    offset_ms: int = 0
    entry_version: int = VERSION

    def stamps(self) -> tuple[int, int, int, int]:
        return self.steady_ms, self.elapsed_ms, self.offset_ms, self.entry_version

    def create_snapshot(self, ready: Callable[[SnapshotSource | None], None]) -> None:
        """Never finish: the peer gets its snapshot from the next leader."""

    def apply(self, index: int, term: int, command: bytes) -> NoReturn:
        raise AssertionError("a damaged state is not changed")

    def receive_snapshot(self) -> NoReturn:
        raise AssertionError("the repair receives all snapshots")


def make_engine(
    directory: DataDir,
    log: SqliteLog,
    make_core: MakeCore,
    *,
    send: Callable[[str, Message], None],
    receive_chunk: Callable[[str, Message], None],
    after_step: Callable[[], None],
) -> Engine:
    """Return an engine that votes and stores entries, and declines all that needs a state."""
    position = _read_position(directory, log)
    core = make_core(log, position.applied_index, position.members)
    driver = RaftDriver(core, position, send, trio.current_time)
    driver.apply_pauses += 1
    append = core.handlers["append_entries"]
    bytes_max = log.kept_bytes + LOG_GROWTH_BYTES_MAX

    def append_within_limit(now: float, sender: str, message: Message) -> None:
        if log.kept_bytes < bytes_max or not message.get("entries"):
            append(now, sender, message)

    def refuse_writes(now: float, sender: str, message: Message) -> None:
        refusal = {"id": message["id"], "leader": None, "overloaded": False}
        core.send(sender, {"type": "forward_reply", **refusal})

    def abstain(now: float, sender: str, order: Message) -> None:
        for name in order["members"]:
            core.send(name, {"type": "compare_result", "id": order["id"], "digest": None})

    def pass_on_chunk(now: float, sender: str, chunk: Message) -> None:
        core.receive_part(now, sender)
        receive_chunk(sender, chunk)

    core.handlers.update(
        append_entries=append_within_limit,
        forward=refuse_writes,
        compare=abstain,
        snapshot_chunk=pass_on_chunk,
    )
    return Engine(driver, after_step=after_step, mark=directory.marker().write)


def _read_position(directory: DataDir, log: SqliteLog) -> _Position:
    """Read the position of the damaged state. Without its members, a node does not campaign.

    One row has the index and the members. Even an outdated one is right if the log continues it.
    """
    with (
        suppress(CorruptState, StorageFailed, *SYMPTOMS),
        state.connected(directory.state_path, is_secondary=True) as connection,
    ):
        meta = state.load(connection)
        entry = log.get(meta.applied_index)
        is_continued = entry is not None and entry.term == meta.applied_term
        if is_continued and meta.cluster_id == directory.identity.cluster_id:
            return _Position(
                meta.applied_index,
                Membership.decode(meta.members),
                meta.steady_ms,
                meta.elapsed_ms,
                correction_at(connection).offset_ms,
                state.entry_version(connection),
            )
    return _Position(log.first.index, Membership([]))
