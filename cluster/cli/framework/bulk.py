"""Write many keys when they need not change together."""

from collections.abc import Sequence

from tremula.client import TrioClient
from tremula.effects import Effect
from tremula.errors import REPLACED_BYTES, LimitExceeded


async def write_all(client: TrioClient, operations: Sequence[Effect]) -> int:
    """Apply operations in one batch, or in several if they replace large values. Returns the number
    of changes."""
    try:
        # The number of events includes those of locks that were handed over.
        return min((await client.batch(operations)).number, len(operations))
    except LimitExceeded as error:
        if error.limit != REPLACED_BYTES:
            raise
    half = len(operations) // 2
    return await write_all(client, operations[:half]) + await write_all(client, operations[half:])
