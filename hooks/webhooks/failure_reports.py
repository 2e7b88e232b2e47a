"""Report failing webhook receivers to the cluster (`hooks.webhooks.failure_state`).

The cluster disables a webhook that has failed for `disable_after_ms`. The hook service passes every
outcome to `record`, which decides whether a report is due, and `run` sends the reports.

A node reports consecutive failures periodically, and the first success after them. Occasional
failures cause no log entries.
"""

from typing import Final

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.webhook_settings import WebhookSettings
from hooks.limits import RECEIVER_ERROR_BYTES_MAX
from hooks.ports import ClusterPort, Unavailable
from hooks.webhooks.failure_state import is_failing
from tremula.runtime.calls.outcomes import Failed, Outcome
from tremula.values.encoding import keep_tail

REPORTS_PER_PERIOD: Final = 50
"""How many reports are sent within the period after which a webhook is disabled."""
_CHECK_INTERVAL_MS: Final = 1_000
"""How long failures must last before the first report, and how often successes check the state."""


class FailureReporter:
    """Watches the outcomes of one node's webhook attempts."""

    def __init__(self, port: ClusterPort) -> None:
        self._port = port
        self._since_ms: dict[str, int] = {}  # by handler: the first failure after a success
        self._due_ms: dict[str, int] = {}  # by handler: the next report or check
        self._pending: dict[str, list[object]] = {}  # by handler: the report to send
        self._reported: set[str] = set()  # handlers reported since their last success
        self._has_pending = trio.Event()

    def record(self, handler: HandlerDefinition, outcome: Outcome) -> None:
        """Record the outcome of an attempt."""
        settings = handler.settings
        if not isinstance(settings, WebhookSettings) or not settings.disable_after_ms:
            return
        name, now_ms, limit_ms = handler.name, self._port.monotonic_ms(), settings.disable_after_ms
        backoff_ms = limit_ms // REPORTS_PER_PERIOD
        if not isinstance(outcome, Failed):
            # After a success, clear the failure in the cluster. Another node may have reported it,
            # so check now and then even if nothing has failed here.
            if self._since_ms.pop(name, None) is None and now_ms < self._due_ms.get(name, now_ms):
                return
            self._due_ms[name] = now_ms + _CHECK_INTERVAL_MS
            # The state does not show a report that is still on its way.
            if name in self._reported or is_failing(self._port.connection, name):
                self._reported.discard(name)
                self._report(name)
            return
        if name not in self._since_ms:
            self._since_ms[name] = now_ms
            self._due_ms[name] = now_ms + min(backoff_ms, _CHECK_INTERVAL_MS)
        elif now_ms >= self._due_ms[name]:
            self._due_ms[name] = now_ms + backoff_ms
            self._reported.add(name)
            self._report(name, limit_ms, keep_tail(outcome.error, RECEIVER_ERROR_BYTES_MAX))

    async def run(self) -> None:
        """Send reports until cancelled. A report that fails is repeated after later attempts."""
        while True:
            await self._has_pending.wait()
            self._has_pending = trio.Event()
            pending, self._pending = self._pending, {}
            for name, each in pending.items():
                try:
                    await self._port.submit("hook.failing", each)
                except Unavailable:
                    self._due_ms.pop(name, None)
                    self._since_ms.pop(name, None)

    def _report(self, name: str, *details: object) -> None:
        """Queue a report. One without details means that the receiver works again."""
        self._pending[name] = [name, *details]
        self._has_pending.set()
