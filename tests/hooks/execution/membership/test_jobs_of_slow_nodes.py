"""A slow node leaves a job queue to faster workers, if they can run its jobs."""

import sys

import pytest

from pubsub import group_reads
from simulation.testing import Cluster, SimulatedCluster
from tests.hooks.execution.membership.slow_disks import a_follower, node_of
from tremula import HookContext, job
from tremula.jobs.definition import Policy

pytestmark = pytest.mark.slow


@job("mail", "send")
async def send(context: HookContext) -> None:
    pass


def nodes_in(cluster: Cluster, queue: str) -> set[str]:
    members = group_reads.members_of(
        node_of(cluster, cluster.leader).machine.connection, f"job.{queue}"
    )
    return {member.partition("/")[0] for member in members}


def test_a_slow_node_claims_no_jobs_until_it_recovers() -> None:
    """It would learn of each claimed job late, while the other nodes are idle."""

    async def scenario(cluster: Cluster) -> None:
        slow, everyone = a_follower(cluster), set(cluster.names)
        await cluster.eventually(lambda: nodes_in(cluster, "mail") == everyone)
        cluster.slow_link(cluster.leader, slow, 0.8)
        await cluster.eventually(lambda: nodes_in(cluster, "mail") == everyone - {slow})
        cluster.heal()
        await cluster.eventually(lambda: nodes_in(cluster, "mail") == everyone)

    SimulatedCluster(0).run(scenario, hooks=[sys.modules[__name__]])


def test_a_slow_node_keeps_a_queue_whose_other_workers_lack_its_function() -> None:
    """They could not take its jobs."""

    async def scenario(cluster: Cluster) -> None:
        hooks = node_of(cluster, "a").hooks
        hooks.slow_nodes = lambda: {"a"}
        async with cluster.client() as client, client.jobs("mail", worker="other") as jobs:
            for name, expected in [("send", {"other"}), ("sort", {"a", "other"})]:
                await cluster.sleep(1)
                jobs.define({name: Policy()})
                await cluster.sleep(1)
                assert hooks.runtime.service is not None
                hooks.runtime.service.note_slowness()
                await cluster.sleep(1)
                assert nodes_in(cluster, "mail") == expected

    SimulatedCluster(0).run(scenario, nodes=1, hooks=[sys.modules[__name__]])
