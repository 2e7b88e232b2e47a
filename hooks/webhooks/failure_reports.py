"""What a node tells the cluster of receivers that fail (`hooks.webhooks.failure_state`).

Told are failures in a row, now and then while they go on, and the end of it. One that fails now and
then costs the cluster nothing.
"""

from __future__ import annotations

from typing import Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.attempt import Failed, Outcome, bounded
from hooks.limits import FAILING_ERROR_BYTES_MAX
from hooks.ports import ClusterPort, Unavailable
from hooks.webhooks.failure_state import is_failing
from hooks.webhooks.settings import WebhookSettings

TOLD_SHARE: Final = 50
"""So often are failures told within the time after which a receiver is left alone."""
_LOOKS_MS: Final = 1_000
"""So long nothing but failures came, before any is told; and between two looks whether some are."""


class Failing:
    """Hears how attempts of one node end."""

    def __init__(self, port: ClusterPort) -> None:
        self._port = port
        self._since_ms: dict[str, int] = {}  # by handler: the first failure after a success
        self._due_ms: dict[str, int] = {}  # by handler: when to tell of one, or to look, again
        self._news: dict[str, list[object]] = {}  # by handler: what is to be told
        self._reported: set[str] = (
            set()
        )  # handlers with a reported failure since their last success
        self._is_news = trio.Event()

    def note(self, handler: HandlerDefinition, outcome: Outcome) -> None:
        """An attempt has ended."""
        settings = handler.settings
        if not isinstance(settings, WebhookSettings) or not settings.disable_after_ms:
            return
        name, now_ms, limit_ms = handler.name, self._port.monotonic_ms(), settings.disable_after_ms
        pause_ms = limit_ms // TOLD_SHARE
        if not isinstance(outcome, Failed):
            if self._since_ms.pop(name, None) is None and now_ms < self._due_ms.get(name, now_ms):
                return
            self._due_ms[name] = now_ms + _LOOKS_MS
            # The state does not show a report that is still on its way.
            if name in self._reported or is_failing(self._port.connection, name):
                self._reported.discard(name)
                self._tell(name)
            return
        if name not in self._since_ms:
            self._since_ms[name] = now_ms
            self._due_ms[name] = now_ms + min(pause_ms, _LOOKS_MS)
        elif now_ms >= self._due_ms[name]:
            self._due_ms[name] = now_ms + pause_ms
            self._reported.add(name)
            self._tell(name, limit_ms, bounded(outcome.error, FAILING_ERROR_BYTES_MAX))

    async def run(self) -> None:
        """Tell it until cancelled. What gets no answer is told again after the next attempts."""
        while True:
            await self._is_news.wait()
            self._is_news = trio.Event()
            news, self._news = self._news, {}
            for name, each in news.items():
                try:
                    await self._port.submit("hook.failing", each)
                except Unavailable:
                    self._due_ms.pop(name, None)
                    self._since_ms.pop(name, None)

    def _tell(self, name: str, *facts: object) -> None:
        self._news[name] = [name, *facts]
        self._is_news.set()
