"""Whoever asks a node for something: a client's connection, or the node itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from cluster.requests import Request

if TYPE_CHECKING:
    from cluster.server.authorizer import Authorizer
    from cluster.server.streams import Stream


class Read(NamedTuple):
    """A read of applied state that waits for its turn."""

    request_id: int
    run: Callable[..., object]  # of a search: with a connection of its own
    row: Request  # of the kind READ, PAGE or SEARCH


class Caller(Protocol):
    """All that the code of requests needs of it."""

    authorizer: Authorizer
    streams: dict[int, Stream]
    draining: bool
    """Somebody waits for it to take what was sent."""

    @property
    def principal(self) -> str:
        """In whose name it asks."""

    @property
    def is_slow(self) -> bool:
        """True while it does not take what it was sent."""

    async def drain(self) -> None:
        """Wait until it has taken what it was sent."""

    def read(self, read: Read, linearizable: bool) -> None:
        """Start a read: at once, or behind a barrier."""

    def answer(self, request_id: int, result: object) -> None:
        """Answer with a result, a Rejection or a TremulaError, with the next flush."""

    def send(self, request_id: int, status: int, value: object) -> None:
        """Add a response of a stream to those that leave with the next flush."""

    def detach(self, request_id: int) -> None:
        """A stream goes on without a deadline: it is no request under way any more."""

    def is_pending(self, request_id: int) -> bool:
        """Whether it still waits for the answer to this request."""
