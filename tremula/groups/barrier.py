"""Make a hook's requests wait for the effects of the earlier events of its key."""

from collections.abc import Awaitable, Callable
from typing import Any

from tremula.errors import TremulaError


class Barrier:
    """Shared by all clients of one attempt, so that only its first request waits."""

    def __init__(self, handler: str, revision: int) -> None:
        self._arguments = [handler, revision]
        self._is_passed = False

    async def wait(self, request: Callable[[Any], Awaitable[Any]]) -> None:
        """`request` is that of a client's driver."""
        while not self._is_passed:
            result = await request(("hooks.flush", self._arguments, None, None, None))
            if isinstance(result, TremulaError):
                raise result
            self._is_passed = self._is_passed or result
