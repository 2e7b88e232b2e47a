"""Check the caller's grants before an optional request, so that no denial is audited for it."""

from cluster.core.machine.access.grants import ADMIN, Grant, Need
from tremula.client import TrioClient

OBSERVE = Need("observe")


async def has_grant(client: TrioClient, need: Need) -> bool:
    """Return whether one of the caller's grants covers `need`."""
    held = (text.partition(":") for text in (await client.request("whoami"))["grants"])
    return any(
        action in (ADMIN, need.action) and Grant(action, scope).covers(need)
        for action, _, scope in held
    )


async def has_action(client: TrioClient, action: str) -> bool:
    """Return whether one of the caller's grants names `action`, in any scope."""
    return any(text.startswith(f"{action}:") for text in (await client.request("whoami"))["grants"])
