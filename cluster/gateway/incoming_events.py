"""What senders of webhooks delivered: one event each, however often a delivery is repeated.

The event is published in one transaction with a key that remembers the delivery. So repetitions
that arrive at two nodes at the same moment publish one event, and a gateway can die at any time.

May not: know HTTP.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final, NamedTuple

from hooks.configuration.definition import OWN_KEYS
from hooks.effects import Effect, compare, get, put

if TYPE_CHECKING:
    from cluster.client import Client
    from cluster.client.asyncio import AsyncioClient

RECEIVED: Final = f"{OWN_KEYS}received/"
"""Below it stands what was published."""
REMEMBERED_MS: Final = 4 * 86_400_000
"""Standard Webhooks are repeated for 76 hours, GitHub's on demand for three days."""
_REPLIED: Final = b"="
"""Before a reply that is remembered."""


class Published(NamedTuple):
    """The event of a delivery."""

    revision: int
    place: str  # the key that remembers the delivery
    reply: bytes | None  # that an earlier repetition was given


async def publish_once(
    client: Client | AsyncioClient,
    path: str,
    known_by: str,
    event: Effect,
    *,
    timeout_ms: int | None = None,
) -> Published:
    """Publish the event, unless an earlier repetition was published; then that one is meant.

    `path` is where it was delivered, and `known_by` what tells it from the others there.
    """
    place = f"{RECEIVED}{sha256(f'{path} {known_by}'.encode()).hexdigest()}"
    is_new = [compare(place, "exists", "=", False)]
    new = [put(place, b"", ttl_ms=REMEMBERED_MS), event]
    found = await client.txn(is_new, new, [get(place)], timeout_ms=timeout_ms)
    if found.succeeded:
        return Published(int(found.results[1]), place, None)
    known = found.results[0]
    reply = known.value[len(_REPLIED) :] if known.value.startswith(_REPLIED) else None
    return Published(known.create_revision + 1, place, reply)  # made with it


async def remember_reply(
    client: Client | AsyncioClient, published: Published, reply: bytes, *, timeout_ms: int
) -> None:
    """Have repetitions hear it too: the cluster gives a reply once."""
    value = _REPLIED + reply
    await client.put(published.place, value, ttl_ms=REMEMBERED_MS, timeout_ms=timeout_ms)
