"""Create a node's Raft core from its configuration."""

from random import Random
from typing import Protocol

import trio

from cluster.core.config import NodeConfig
from cluster.core.machine.weights import weigh
from cluster.core.raft.clock import ClusterClock
from cluster.core.raft.consensus import CLOCK_NOTE, RaftTiming
from cluster.core.raft.core import Bounds, Core
from cluster.core.raft.membership import Membership
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.datadir import DataDir


class RaftPlatform(Protocol):
    """What Raft needs from the machine that it runs on."""

    random: Random

    def wall_ms(self) -> int: ...
    def asleep_ms(self) -> float: ...


def make_core(
    config: NodeConfig,
    directory: DataDir,
    ports: RaftPlatform,
    raft_log: SqliteLog,
    applied_index: int,
    members: Membership,
) -> Core:
    """Return the core for a state at `applied_index`, which has these members."""
    name, raft = config.node.name, config.raft
    noted = raft_log.get_meta(CLOCK_NOTE)
    remembered_ms = noted if isinstance(noted, int) else None
    return Core(
        weigh=weigh,
        name=name,
        uid=directory.identity.uid,
        log=raft_log,
        applied_index=applied_index,
        members=members,
        clock=ClusterClock(name, ports.wall_ms, remembered_ms, ports.asleep_ms),
        random=ports.random,
        timing=RaftTiming(
            raft.heartbeat_ms / 1000,
            raft.election_timeout_min_ms / 1000,
            raft.election_timeout_max_ms / 1000,
        ),
        bounds=Bounds(raft.entry_operations_max, raft.entry_bytes_max, raft.snapshot_chunk_bytes),
        held_version=config.cluster.hold_entry_version,
        now=trio.current_time(),
        is_copy=directory.is_copy,
    )
