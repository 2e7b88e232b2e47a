"""Send the linearizable reads of single keys that arrive together as one request (ADR 0090)."""

import asyncio
from functools import partial
from typing import Any

from cluster.gateway.backend.trio_guest import SameThreadClient
from tremula.errors import Forbidden, TremulaError
from tremula.limits.keys import ETCD_GET_KEYS_MAX

type Found = tuple[int, int, list[Any] | None]
"""The revision, the term, and the key's row if it exists."""
type _Batch = list[tuple[bytes, asyncio.Future[Found | None]]]


class KeyReads:
    """The reads of this turn of the event loop, by the client that has their credentials."""

    def __init__(self) -> None:
        self._waiting: dict[SameThreadClient, _Batch] = {}

    def read(self, client: SameThreadClient, key: bytes) -> asyncio.Future[Found | None]:
        """Read a key. The result is None if it needs a request of its own. Hot path."""
        result: asyncio.Future[Found | None] = asyncio.Future()
        reads = self._waiting.get(client)
        if reads is None:
            reads = self._waiting[client] = []
            result.get_loop().call_soon(self._send, client)
        reads.append((key, result))
        return result

    def _send(self, client: SameThreadClient) -> None:
        reads = self._waiting.pop(client)
        for start in range(0, len(reads), ETCD_GET_KEYS_MAX):
            batch = reads[start : start + ETCD_GET_KEYS_MAX]
            keys = [key for key, _ in batch]
            try:
                client.dispatcher.start("etcd.get", [keys], partial(_distribute, batch))
            except TremulaError as error:  # the client was closed
                _distribute(batch, error)


def _distribute(batch: _Batch, response: Any) -> None:
    """Resolve each read of a batch from the response, which is `(revision, term, rows)`."""
    # One of the keys is forbidden. Without rows, each read is sent separately.
    if isinstance(response, Forbidden):
        response = 0, 0, []
    is_error = isinstance(response, TremulaError)
    for position, (_, result) in enumerate(batch):
        if result.cancelled():
            continue
        if is_error:
            result.set_exception(response)
        else:
            revision, term, rows = response
            result.set_result((revision, term, rows[position]) if position < len(rows) else None)
