"""Drivers do the I/O and the waiting for a `Dispatcher` (docs/adr/0071).

A client method that awaits nothing but its driver runs unchanged in blocking code, under asyncio
and under trio.
"""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, Final, Protocol

from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.drivers.engine import Engine
from tremula.client.connection.drivers.exchange import Request

CALLING_BACK: Final[ContextVar[Driver | None]] = ContextVar("calling_back", default=None)
"""The driver whose transaction is running a user's function. Its requests would not be covered."""
REENTERED: Final = "a function that the client calls must not call that client"


class Driver(Protocol):
    """The interface through which the client's methods make requests."""

    dispatcher: Dispatcher

    async def request(self, request: Request) -> Any:
        """Send a request, and return its result or TremulaError."""

    async def request_all(self, requests: Sequence[Request]) -> list[Any]:
        """Like `request`, for one or more concurrent requests."""

    async def sleep(self, seconds: float) -> None:
        """Pause the caller."""

    def send_oneway(self, name: str, args: list[Any]) -> None:
        """Send a request that may get lost."""


class CallerDriver(Driver, Protocol):
    """A driver without a task of its own, which runs in its callers' threads or event loops."""

    def __init__(self, make_engine: Callable[..., Engine]) -> None:
        """Open nothing yet."""

    @staticmethod
    def is_usable() -> bool:
        """Return whether the current caller can use this kind of driver."""

    def close(self) -> None:
        """Close the session and fail the unfinished calls. Any thread may call this."""
