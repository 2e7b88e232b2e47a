"""The signal that a job was cancelled."""

from collections.abc import Callable

from tremula.lazy_imports import trio


class CancelSignal:
    """Like `trio.Event`, with a callback, so that a job needs no task to watch it."""

    __slots__ = ("_callback", "_event")

    def __init__(self) -> None:
        self._event = trio.Event()
        self._callback: Callable[[], None] | None = None

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self) -> None:
        await self._event.wait()

    def set(self) -> None:
        if not self._event.is_set():
            self._event.set()
            if self._callback is not None:
                self._callback()

    def on_set(self, callback: Callable[[], None]) -> None:
        """Replace the callback. It is called now if the signal is already set."""
        self._callback = callback
        if self._event.is_set():
            callback()
