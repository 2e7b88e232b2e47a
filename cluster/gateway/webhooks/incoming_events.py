"""Publish each incoming webhook delivery as one event, however often the sender retries.

The event is published in one transaction with a key that records the delivery. So retries that
reach two nodes at once publish one event, and a gateway may crash at any time. This module does not
depend on HTTP.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Final, NamedTuple

from tremula.effects import Effect, compare, get, put
from tremula.errors import Rejected
from tremula.protocol import INTERNAL_KEY_PREFIX
from tremula.values.units import as_duration

if TYPE_CHECKING:
    from tremula.client import TrioClient
    from tremula.client.asyncio import AsyncioClient

RECEIVED_PREFIX: Final = f"{INTERNAL_KEY_PREFIX}received/"
"""The prefix of the keys that record deliveries."""
DEDUPLICATION_MS: Final = 4 * 86_400_000
"""Standard Webhooks are retried for 76 hours, and GitHub's on demand for three days."""
KEY_REUSED: Final = "idempotency_key_reused"
_REPLIED: Final = b"="
"""The prefix of a stored reply."""


class Published(NamedTuple):
    """The event of a delivery."""

    revision: int
    record_key: str | None  # the key that records the delivery, if it has an id
    reply: bytes | None  # the reply to an earlier attempt


async def publish_once(
    client: TrioClient | AsyncioClient,
    path: str,
    delivery_id: str,
    event: Effect,
    *,
    key: str | None = None,
    body_digest: bytes = b"",
    timeout_ms: int | None = None,
) -> Published:
    """Publish the event, or return the one that an earlier attempt of the delivery published.

    `delivery_id` identifies the delivery among those to the same `path`. Without one, each request
    is a new delivery. Another body with the same idempotency `key` is Rejected.
    """
    if not delivery_id:
        found = await client.txn([], [event], timeout=as_duration(timeout_ms))
        return Published(int(found.results[0]), None, None)
    record_key = _record_key(f"{path} {delivery_id}")
    is_new = [compare(record_key, "exists", "=", False)]
    new, otherwise = [put(record_key, b"", ttl=f"{DEDUPLICATION_MS}ms"), event], [get(record_key)]
    if key:
        key_record = _record_key(f"key {path} {key}")
        is_new.append(compare(key_record, "exists", "=", False))
        new.append(put(key_record, body_digest, ttl=f"{DEDUPLICATION_MS}ms"))
        otherwise.append(get(key_record))
    found = await client.txn(is_new, new, otherwise, timeout=as_duration(timeout_ms))
    if found.succeeded:
        return Published(int(found.results[1]), record_key, None)
    # The record of this delivery, and that of its idempotency key if it has one.
    known, *bound = found.results
    if any(each and each.value != body_digest for each in bound):
        raise Rejected(KEY_REUSED, "this idempotency key was used for a different delivery")
    if known is None:  # 0.9 has recorded it under another id; the event precedes the key
        return Published(bound[0].create_revision - 1, None, None)
    reply = known.value[len(_REPLIED) :] if known.value.startswith(_REPLIED) else None
    return Published(known.create_revision + 1, record_key, reply)  # the event follows the key


def _record_key(text: str) -> str:
    return RECEIVED_PREFIX + sha256(text.encode()).hexdigest()


async def remember_reply(
    client: TrioClient | AsyncioClient, published: Published, reply: bytes, *, timeout_ms: int
) -> None:
    """Store a reply for later retries, because the cluster deletes a fetched reply."""
    if published.record_key is not None:
        ttl, timeout = f"{DEDUPLICATION_MS}ms", as_duration(timeout_ms)
        await client.put(published.record_key, _REPLIED + reply, ttl=ttl, timeout=timeout)
