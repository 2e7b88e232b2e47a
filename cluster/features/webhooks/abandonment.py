"""Stop holding back retention for long-disabled webhooks, and report what they have lost."""

from contextlib import suppress
from typing import Final

from cluster.core.machine.machine import Machine
from cluster.core.node.node import Node
from cluster.core.node.timers import Poller
from cluster.core.server.reads import read_in_thread
from cluster.core.system.findings import Finding
from hooks.configuration.definition import HandlerType, handler_of
from hooks.replicated import abandoned
from tremula.errors import Overloaded

ABANDON_INTERVAL_MS: Final = 5_000


class Abandonment(Poller):
    """Finds the webhooks that have been disabled for longer than `disabled_retention_ms`."""

    operation = "webhook.abandon"

    def __init__(self, node: Node) -> None:
        self._node = node
        self._due_ms = 0  # on the steady clock

    def poll(self, machine: Machine, now: float, steady_ms: int) -> list[object]:
        limit_ms = self._node.config.limits.hooks.disabled_retention_ms
        if not limit_ms or steady_ms < self._due_ms:
            return []
        since_ms, service = max(0, steady_ms - limit_ms), self._node.hooks.runtime.service
        resident = () if service is None else service.handlers
        names = [each.name for each in resident if each.type is HandlerType.WEBHOOK]
        if abandoned.overdue(machine.connection, since_ms, names):
            return [since_ms, names]
        self._due_ms = steady_ms + min(limit_ms, ABANDON_INTERVAL_MS)
        return []

    async def findings(self) -> list[Finding]:
        """On the leader, report the webhooks whose events are deleted."""
        gaps: list[str] = []
        if self._node.clocks.stamps() is not None:
            with suppress(Overloaded):  # the check of groups reports it
                gaps = await read_in_thread(self._node, abandoned.with_gaps)
        if not gaps:
            return []
        names = f"{handler_of(gaps[0])}" + (f" and {len(gaps) - 1} more" if len(gaps) > 1 else "")
        text = f"retention has deleted events of long-disabled webhooks: {names}"
        return [Finding("groups", "warning", text, "Enable or delete them: cluster webhook list")]
