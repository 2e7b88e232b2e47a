"""Run a hook service that delivers a stored webhook to a recording receiver."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerType
from hooks.execution.service import HookService
from tests.harness.entries import Driver
from tests.hooks.fake_cluster import FakeCluster, FakePort
from tests.hooks.webhooks.stored_webhook import arguments
from tremula.runtime.calls.outcomes import Outcome, Succeeded


class MachineCluster(FakeCluster):
    """Applies operations with the whole state machine, in which webhooks sleep."""

    def __init__(self) -> None:
        super().__init__()
        self.members = [(node, "") for node in "abc"]
        self._driver = Driver()
        self.connection = self._driver.connection

    @property
    def revision(self) -> int:
        return self._driver.machine.revision

    def do(self, name: str, *arguments: Any) -> Any:
        result = self._driver.do(name, *arguments)
        self.connection = self._driver.connection
        for watcher in list(self.watchers):
            watcher()
        return result


class Receiver(Runner):
    """Accepts every request, and records the revisions."""

    def __init__(self) -> None:
        self.revisions: list[int] = []

    async def execute(self, attempt: Attempt) -> Outcome:
        self.revisions.append(attempt.delivery.revision)
        return Succeeded()


@asynccontextmanager
async def serving(
    port: FakePort, receiver: Receiver | None = None, **settings: Any
) -> AsyncIterator[Receiver]:
    """Create a webhook, and run a hook service for it."""
    port.cluster.do("webhook.add", *arguments(**settings))
    receiver = receiver or Receiver()
    service = HookService(
        port, [], {HandlerType.WEBHOOK: receiver}, boot_id="1", sends_webhooks=True
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        yield receiver
        nursery.cancel_scope.cancel()
