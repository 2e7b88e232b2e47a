"""What a running job prints and how far it is, on the way into what the cluster knows of it."""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from pubsub.limits import JOB_LOG_BYTES_MAX

TELL_S: Final = 1.0
"""Of a job that goes on printing the log grows so often: each time is an entry of Raft."""


class Notes:
    """The end of what was printed and is not in the log yet."""

    def __init__(self, tell: Callable[[str, int | None], Awaitable[object]]) -> None:
        """`tell` gets whole lines, and the per cent if that has changed."""
        self._tell = tell
        self._text = ""
        self._percent: int | None = None

    def add(self, text: str, percent: int | None = None, /) -> None:
        """It has printed more, or has come further."""
        self._text = (self._text + text)[-JOB_LOG_BYTES_MAX:]
        if percent is not None:
            self._percent = percent

    async def run(self) -> None:
        """Tell while the job runs, until cancelled."""
        while True:
            await trio.sleep(TELL_S)
            lines, end, rest = self._text.rpartition("\n")
            self._text = rest
            await self._say(lines + end)

    async def flush(self) -> None:
        """Tell what there is: nothing more will come."""
        text, self._text = self._text, ""
        await self._say(text)

    async def _say(self, text: str) -> None:
        percent, self._percent = self._percent, None
        if text or percent is not None:
            await self._tell(text.removesuffix("\n"), percent)
