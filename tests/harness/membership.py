"""Change the membership of a real cluster, and wait for the change."""

from tests.harness.ports import HOST
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import Rejected

# Rejections that are temporary while a node starts, stalls, catches up or is elected.
TEMPORARY_REJECTIONS = (
    "member_unreachable",
    "member_lags",
    "membership_change_pending",
    "quorum_at_risk",
)


async def until_not_a_member(cluster: RealCluster, label: str) -> None:
    """Wait until a node knows that it is not a member."""

    async def check() -> bool:
        status = await cluster.status(label)
        return status is not None and str(status["problem"]).startswith("not a member")

    await until(check, f"{label} knows that it is no member")


async def add_learner(cluster: RealCluster, client: TrioClient, label: str) -> None:
    """Add a running node as soon as it is reachable, and wait until it is ready."""
    address = f"{HOST}:{cluster.nodes[label].ports.peer}"
    await _change(client, "member.add", [cluster.nodes[label].name, address])
    await cluster.ready(label)


async def promote(client: TrioClient, name: str) -> None:
    """Make a learner a voter, as soon as it has caught up."""
    await _change(client, "member.promote", [name])


async def remove(client: TrioClient, name: str) -> None:
    """Remove a member, as soon as the leader can."""
    await _change(client, "member.remove", [name])


async def roles(client: TrioClient) -> dict[str, str]:
    """Return each member's role (voter or learner) by name."""
    return {row[0]: row[3] for row in await client.members()}


async def _change(client: TrioClient, request: str, args: list[str]) -> None:
    async def check() -> bool:
        try:
            await client.request(request, args)
        except Rejected as refusal:
            if refusal.code in TEMPORARY_REJECTIONS:
                return False
            raise
        return True

    await until(check, f"{request} {args[0]}")
