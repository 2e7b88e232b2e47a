from typing import TypeAlias

from tremula.client.asyncio import AsyncioClient
from tremula.client.blocking import BlockingClient

Client: TypeAlias = BlockingClient
# `TrioClient` has the same methods. With a union of both, pyright misses a forgotten `await`.
AsyncClient: TypeAlias = AsyncioClient
