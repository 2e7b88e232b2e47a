"""Create a new cluster from a backup (`restore`), or from one node's data directory (`recover`).

The node becomes the only member of a cluster with a new id. Directories of the old cluster cannot
join it, because no two clusters share an id. The old cluster may have continued after this state,
so every counter whose values leave the cluster advances by a margin (docs/reference/backups.md).

The identity is written last. If a command is interrupted before that, the node does not start, and
the command can be run again.
"""

from collections.abc import Callable
from contextlib import closing
from typing import Final, NamedTuple

import apsw
import msgpack

from cluster.core.machine import operations, state
from cluster.core.machine.corruption import CorruptState, translate_errors
from cluster.core.machine.key_history import history as key_history
from cluster.core.machine.machine import Machine
from cluster.core.machine.plugins import plugins
from cluster.core.raft.entry_format import member_rows
from cluster.core.raft.log import LogEntry
from cluster.core.raft.membership import Membership, cluster_id
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage import repairs
from cluster.core.storage.datadir import DAMAGED, DataDir, DataDirError
from hooks.replicated import waking
from pubsub import history
from pubsub import log as event_log
from pubsub.group_state.group_settings import protected_floors
from pubsub.wall_clock import correction_at
from tremula.events import ancestry
from tremula.events.event import AUDIT_CHANGED

MARGIN_MIN: Final = 1_000_000
REVISIONS_PER_MS: Final = 1_000  # far more than any cluster writes
EPOCH_MS: Final = 1_767_225_600_000  # 2026-01-01

_MEMBERSHIP: Final = bytes([operations.MEMBERSHIP])
_COUNTERS: Final = (
    ("consumer_groups", "token"),
    ("group_partitions", "token"),  # this also fences the members of the old cluster
    ("group_handovers", "first_token"),
    ("group_handovers", "token"),
    ("meta", "next_client_id"),
    ("delayed_totals", "next_id"),
    ("replay_state", "next_replay_id"),
)
"""The sources of identifiers. All others are revisions, or random."""


class RecoveryPlan(NamedTuple):
    """How the new cluster starts."""

    address: str  # the node's peer address
    uid: str  # a new one for its directory
    now_ms: int
    margin: int | None = None  # None: `default_margin`
    paused: bool = False


class RecoverySource(NamedTuple):
    """The state from which a new cluster starts."""

    node: str
    cluster_id: str
    revision: int
    wall_ms: int
    others: list[str]  # the members that are removed


class Recovered(NamedTuple):
    """The new cluster."""

    source: RecoverySource
    cluster_id: str
    margin: int
    paused: bool  # also if the source was paused
    dropped_dead_letters: dict[str, int]  # by group, of the removed nodes' own handlers


def default_margin(source: RecoverySource, now_ms: int) -> int:
    """Return a margin above all that was issued since the source's time.

    Revisions advance at least to the microseconds since `EPOCH_MS`, so they also exceed those of
    every earlier restore, of this or any other backup.
    """
    since_source = MARGIN_MIN + max(0, now_ms - source.wall_ms) * REVISIONS_PER_MS
    return max(since_source, (now_ms - EPOCH_MS) * REVISIONS_PER_MS - source.revision)


def preview(directory: DataDir, *, ignores_checksums: bool = False) -> RecoverySource:
    """Describe a data directory without changing replicated state. Raises like `recover`."""
    _check(directory)
    path = directory.state_path
    connect = state.connect_unverified if ignores_checksums else state.connect
    with translate_errors(path), closing(connect(path)) as connection:
        state.refuse_unsupported(connection)
        return _describe(directory, connection)


def rewrite_checksums(directory: DataDir) -> None:
    """Accept the state's pages as they are, and keep the old file. Raises like `recover`.

    A SQLite without the checksum VFS moves a killed node's write-ahead file into the database. The
    pages are then right, and their checksums wrong. That is indistinguishable from a flipped bit.
    """
    _check(directory)
    with closing(SqliteLog.open(directory.log_path)) as log:
        directory.finish_installation(log)
    state.copy_with_new_checksums(directory.state_path, directory.incoming_path)
    repairs.remove_kept_state(directory.path)
    repairs.keep_damaged_state(directory.path)
    repairs.replace_state(directory)


def is_only_voter(directory: DataDir) -> bool:
    """Return whether the node alone decides its cluster's history. Raises like `recover`."""
    own = directory.identity
    if own.cluster_id is None or not directory.state_path.exists():
        return False
    with closing(SqliteLog.open(directory.log_path)) as log, translate_errors(directory.state_path):
        directory.finish_installation(log)
        with closing(state.open_state(directory.state_path)) as connection:
            meta, ancestors = state.load(connection), history.load(connection)
        if meta.cluster_id != own.cluster_id:  # as it is after an interrupted recovery
            return own.cluster_id in [each.cluster_id for each in ancestors]
        rows = meta.members
        for index in range(meta.applied_index + 1, log.last.index + 1):
            if (entry := log.get(index)) and entry.command[:1] == _MEMBERSHIP:
                rows = member_rows(entry.command[1:])
    members = Membership.decode(rows)
    return members.voters == (own.node,) and members.has(own.node, own.uid)


def would_end_hold(directory: DataDir, held_version: int) -> bool:
    """Return whether a recovery would prevent the rollback that the configuration provides for."""
    with state.connected(directory.state_path) as connection:
        is_upgraded = state.entry_version(connection) >= operations.VERSION
    return 0 < held_version < operations.VERSION and not is_upgraded


def recover(directory: DataDir, plan: RecoveryPlan) -> Recovered:
    """Start a new cluster from a node's directory. Its whole log counts as committed. Blocks.

    Raises DataDirError, CorruptState, UnsupportedState, CorruptLog or StorageFailed.
    """
    _check(directory)

    def catch_up(machine: Machine, log: SqliteLog) -> None:
        state.verify_pages(machine.connection)
        for index in range(machine.applied_index + 1, log.last.index + 1):
            entry = log.get(index)
            if entry is None:
                raise CorruptState(machine.connection.filename, f"entry {index} is in no log")
            machine.apply(entry.index, entry.term, entry.command)
            if machine.is_commit_due:
                machine.commit()
        machine.commit()

    return _start_cluster(directory, plan, "node.recover", catch_up)


def restore(directory: DataDir, plan: RecoveryPlan) -> Recovered:
    """Start a new cluster from a directory that has only the verified state of a backup.

    It reads only a few pages of the state. Raises like `recover`.
    """
    SqliteLog.create(directory.log_path)
    return _start_cluster(directory, plan, "backup.restore", lambda machine, log: None)


def _start_cluster(
    directory: DataDir,
    plan: RecoveryPlan,
    action: str,
    catch_up: Callable[[Machine, SqliteLog], None],
) -> Recovered:
    founders = [[directory.identity.node, plan.uid, plan.address, "voter"]]
    new_id, path = cluster_id(Membership.decode(founders)), directory.state_path
    with closing(SqliteLog.open(directory.log_path)) as log, translate_errors(path):
        directory.finish_installation(log)
        with closing(state.open_state(path, applied_index_min=log.first.index)) as connection:
            if (version := state.entry_version(connection)) > operations.VERSION:
                raise operations.UnsupportedEntry("version", version, operations.VERSION)
            catch_up(Machine(connection), log)
            source = _describe(directory, connection)
            margin = default_margin(source, plan.now_ms) if plan.margin is None else plan.margin
            with connection:
                _begin_history(connection, source, margin, plan.paused, action)
                _inherit(connection, source.node)
                connection.execute("UPDATE meta SET cluster_id = ?", (new_id,))
            machine = Machine(connection)
            term = max(log.term, directory.marker().read()[0], machine.applied_term) + 1
            dead_letters = _count_dead_letters(connection)
            _remove_other_members(machine, term, founders)
            kept = _count_dead_letters(connection)
            dropped = {group: count for group, count in dead_letters.items() if group not in kept}
            is_paused = history.is_paused(connection)
            if state.checkpoint(connection).applied_index != machine.applied_index:
                raise DataDirError(f"another program reads {path}: stop it first")
        log.reset(LogEntry(b"", machine.applied_index, term))
        log.set_term(term, None)
        log.commit()
        with closing(directory.marker()) as marker:
            marker.lower(term, machine.applied_index)
    directory.form_cluster(new_id, founders)
    return Recovered(source, new_id, margin, is_paused, dropped)


def _count_dead_letters(connection: apsw.Connection) -> dict[str, int]:
    rows = connection.execute(
        "SELECT name, count(*) FROM consumer_groups JOIN dead_letters ON group_id = id GROUP BY id"
    )
    return dict(rows)


def _check(directory: DataDir) -> None:
    path = directory.path
    if directory.identity.cluster_id is None:
        raise DataDirError(
            f"{path} belongs to no cluster yet. If it has forgotten-* folders, they hold its "
            "earlier contents: move the files of one into an empty directory"
        )
    for file in (directory.log_path, directory.state_path):
        if not file.exists():
            raise DataDirError(f"{file} is missing: the copy is not complete")
    if (path / DAMAGED).exists():
        raise DataDirError(
            f"the state in {path} is damaged: use another node's directory or a backup. To accept "
            f"the damage, delete {path / DAMAGED}"
        )


def _describe(directory: DataDir, connection: apsw.Connection) -> RecoverySource:
    node, meta = directory.identity.node, state.load(connection)
    wall_ms = correction_at(connection).wall_ms_at(meta.steady_ms)
    others = sorted(name for name, *_ in meta.members if name != node)
    return RecoverySource(node, meta.cluster_id or "", meta.revision, wall_ms, others)


def _begin_history(
    connection: apsw.Connection, source: RecoverySource, margin: int, is_paused: bool, action: str
) -> None:
    """Advance all counters, and append an audit event as the first event of the new history."""
    first = source.revision + margin + 1
    history.add(connection, ancestry.Ancestor(source.cluster_id, source.revision, first), is_paused)
    event = msgpack.packb((AUDIT_CHANGED, None, (source.node, action, source.cluster_id), None))
    index = state.load(connection).applied_index
    batch = event_log.Batch.from_packed(first, index, source.wall_ms, [event])
    event_log.append(connection, batch)
    waking.wake_outside_apply(connection, batch)
    connection.execute("UPDATE meta SET revision = ?", (first,))
    key_history.restart(connection, first)  # clients may have seen changes that are lost
    connection.execute("INSERT OR IGNORE INTO replay_state VALUES(0, 1)")
    for table, column in _COUNTERS + plugins().id_counters:
        connection.execute(f"UPDATE {table} SET {column} = max({column} + ?, ?)", (margin, first))


def _inherit(connection: apsw.Connection, node: str) -> None:
    """Give a node with a new name what would otherwise be deleted with the old members."""
    names = [name for name, *_ in state.load(connection).members]
    if node not in names:
        for hook in plugins().on_members_replaced:
            hook(connection, node, names)


def _remove_other_members(machine: Machine, term: int, founders: list[list[str]]) -> None:
    """Remove the other members with the entries that a leader would write, so each makes an
    event."""
    (name, _, address, _), rows = founders[0], machine.members

    def change(kind: str, node: str, at: str, members: list[list[str]]) -> None:
        header = (operations.VERSION, machine.steady_ms, machine.elapsed_ms)
        body = msgpack.packb((*header, kind, node, at, members))
        machine.apply(machine.applied_index + 1, term, _MEMBERSHIP + body)

    # Retention must keep waiting for the removed nodes' handlers, which are expected back.
    protected = [(group,) for group, _, _ in protected_floors(machine.connection)]
    for other in [row for row in rows if row[0] != name]:
        rows = [row for row in rows if row is not other]
        change("removed", other[0], "", rows)
    own_role = next((role for _, _, _, role in rows), None)
    if own_role is None:
        change("added_voter", name, address, founders)
    elif own_role != "voter":
        change("promoted", name, "", founders)
    else:
        change("moved", name, address, founders)
    machine.connection.executemany(
        "UPDATE group_settings SET protected = 1"
        " WHERE group_id = (SELECT id FROM consumer_groups WHERE name = ?)",
        protected,
    )
    machine.commit()
