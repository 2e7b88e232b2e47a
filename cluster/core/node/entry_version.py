"""Keep a node from serving while its state has an older entry version than `SERVED_MIN`.

Only apply knows the older versions. Until the state has left them, the node takes part in Raft and
does nothing else: it runs no hook or timer, and serves no data. That is so after all nodes were
upgraded together, and on a new member, which replays the log from its start.

A term's first entry does not raise the version, so a node that has caught up proposes one that
does. If another member holds an older version, the node waits for the operator instead.
"""

from typing import Final

import trio

from cluster.core.node.local_client import LocalClient
from cluster.core.node.replica import Replica
from cluster.core.raft.core import Core
from cluster.core.raft.entry_format import SERVED_MIN
from cluster.core.storage.datadir import DataDirError
from cluster.core.system.logs import NodeLog
from tremula.runtime.tasks.callback_result import await_callback
from tremula.version import OLDEST_PEER

POLL_INTERVAL_S: Final = 0.05
PROPOSE_EVERY_S: Final = 1.0  # a leader of release 0.9 keeps the version while a member is down
WARN_AFTER_S: Final = 3.0


async def reach_served_version(
    replica: Replica, client: LocalClient, log: NodeLog, stop: trio.Event
) -> bool:
    """Wait until the state can be served. Return False if the node must stop first."""
    core = replica.core
    assert core is not None, "the state is open"
    if replica.machine.entry_version < SERVED_MIN:
        _refuse_own_hold(core)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_raise_version, replica, core, client)
            nursery.start_soon(_report_waiting, core, log)
            while replica.machine.entry_version < SERVED_MIN and not stop.is_set():  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL_S)
            nursery.cancel_scope.cancel()
        if replica.machine.entry_version < SERVED_MIN:
            return False
    replica.on_metadata.insert(0, lambda: _stop_if_older(replica))
    return True


def version_problem(core: Core) -> str | None:
    """Return why the entry version keeps a node from serving, or None if it does not."""
    versions = core.versions
    if versions.agreed >= SERVED_MIN:
        return None
    text = f"its state has entry version {versions.agreed}, and this release needs {SERVED_MIN}"
    if holders := core.outdated_holders():
        return (
            f"{text}, which is held back by {', '.join(holders)}: remove "
            "cluster.hold_entry_version there and restart"
        )
    if core.leader is None:
        return f"{text}: waiting for a majority that runs release {OLDEST_PEER} or later"
    return (
        f"{text}: waiting for the leader {core.leader}. If that runs release {OLDEST_PEER}, all "
        f"members must be up and run {OLDEST_PEER} or later"
    )


async def _raise_version(replica: Replica, core: Core, client: LocalClient) -> None:
    assert replica.engine is not None, "the state is open"
    while True:
        has_leader = core.leader is not None and not core.outdated_holders()
        has_caught_up = has_leader and await await_callback(replica.engine.read) is None
        if has_caught_up and replica.machine.entry_version < SERVED_MIN:
            await client.propose("session.expire", [0])  # it changes nothing else
            await trio.sleep(PROPOSE_EVERY_S)
        await trio.sleep(POLL_INTERVAL_S)


async def _report_waiting(core: Core, log: NodeLog) -> None:
    reported = None
    while True:
        await trio.sleep(WARN_AFTER_S)
        problem = version_problem(core)
        if problem not in (None, reported) and core.role != "outsider":
            log.warning("this node does not serve yet", reason=problem)
            reported = problem


def _refuse_own_hold(core: Core) -> None:
    """If all members waited for their holds, a rolling upgrade would end with no node to serve."""
    if (held := core.versions.own.held) and held < SERVED_MIN:
        raise DataDirError(
            f"this node holds entry version {held}, and this release needs {SERVED_MIN}: start "
            f"release {OLDEST_PEER} again and run `cluster upgrade confirm`, or remove "
            "cluster.hold_entry_version"
        )


def _stop_if_older(replica: Replica) -> None:
    """Stop a founder that has learned that the other founders began at an older version."""
    if (version := replica.machine.entry_version) < SERVED_MIN:
        raise DataDirError(
            f"the other nodes have formed this cluster with entry version {version}, and this "
            f"release needs {SERVED_MIN}: run `cluster upgrade confirm` on one of them after you "
            "have started this node again"
        )
