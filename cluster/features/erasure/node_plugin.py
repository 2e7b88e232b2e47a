"""Erasure on a node: the timer of its steps, and the purge of the data directory."""

from typing import Final

from cluster.core.node.node import Node, Stage
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.timers import LeaderTimer
from cluster.features.erasure import table as erasure_table
from cluster.features.erasure.purge import Purger
from cluster.features.space.defrag import Defragmenter
from cluster.features.workflows.recent_signals import RecentSignals
from pubsub.group_state.call_summaries import CallSummaries


def _install(node: Node) -> None:
    async def rewrite() -> None:
        await node.components[Defragmenter].run()

    def on_erased(revision: int) -> None:
        node.hooks.note_erasure(revision)
        node.machine.states[CallSummaries].note_erasure(revision)
        node.machine.states[RecentSignals].clear()  # their names may contain data

    purger = Purger(node.replica, node.housekeeping, node.client, rewrite, on_erased)
    node.on_metadata.append(purger.applied)  # before the hook service starts attempts
    node.tasks[Stage.STATE].append(purger.run)
    node.checks.append(purger.findings)


PLUGIN: Final = NodePlugin(
    timers=[LeaderTimer("erasure.step", erasure_table.next_due, False)], install=_install
)
