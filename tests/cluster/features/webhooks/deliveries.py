"""Let real nodes send webhooks to loopback, and wait for the deliveries."""

from tests.harness.servers.receiver import Received, Receiver
from tests.harness.waiting import until

OPENED = """
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
"""


async def arrived(receiver: Receiver, number: int) -> list[Received]:
    """Wait for `number` distinct events, and return them without duplicates."""

    async def ask() -> list[Received] | None:
        found = {each.headers["webhook-id"]: each for each in list(receiver.received)}
        return list(found.values()) if len(found) >= number else None

    return await until(ask, f"{number} events have arrived")
