"""Follow a job: subscribe to its events, and begin again where retention has overtaken that."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing
from typing import Any, Final

from tremula.client.api.events.subscription import Subscription
from tremula.client.api.requesting import Requesting
from tremula.errors import Compacted, HistoryChanged, Rejected, TremulaError
from tremula.events.event import Event
from tremula.events.output import OutputData
from tremula.events.topics import OUTPUT_TOPIC
from tremula.jobs.updates import Update, UpdateReader
from tremula.lazy_imports import trio

CREDITS: Final = 64
CHECK_EVERY_S: Final = 60.0
"""How long a job may be silent before its existence is checked. A deletion has no event."""


async def follow(client: Requesting, queue: str, job_id: int) -> AsyncGenerator[Update]:
    """Implement `JobHandle.follow`."""
    reader, after = UpdateReader(), 0
    while True:
        position = await client.request("job.follow", [queue, job_id])
        after = max(after, position["after"])
        reader.ends_after = position["ends_after"]
        events = Subscription(client.dispatcher, OUTPUT_TOPIC, after + 1, CREDITS, key=str(job_id))
        with closing(events):
            while event := await _next_event(client, events, queue, job_id):
                for update in reader.read(event.revision, OutputData.of(event.data)):
                    yield update
                    if update.kind == "end":
                        return
        after = events.position or after


async def _next_event(
    client: Requesting, events: Subscription, queue: str, job_id: int
) -> Event | None:
    """Return None if retention has removed events, perhaps only those of other jobs."""
    while True:
        try:
            with trio.move_on_after(CHECK_EVERY_S):
                return await anext(events)
        except HistoryChanged:
            raise
        except Compacted:
            return None
        try:
            await client.request("job.wait", [queue, job_id, 1])
        except TremulaError as error:
            if isinstance(error, Rejected):  # the subscription outlasts any other error
                raise


async def create_ticket(
    request: Callable[[str, list[Any]], Awaitable[Any]],
    queue: str,
    job_id: int,
    lifetime_ms: int | None,
) -> dict[str, Any]:
    """Implement `JobHandle.create_ticket`, and the gateway's route for it."""
    position = await request("job.follow", [queue, job_id])
    created = await request("ticket.create", [OUTPUT_TOPIC, lifetime_ms, str(job_id), None])
    ticket = {"ticket": created["ticket"], "expires_ms": created["expires_ms"]}
    return {**ticket, "id": job_id, **position}
