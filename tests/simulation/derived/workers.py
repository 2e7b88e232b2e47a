"""Simulated workers that run the `@hook` functions of a module."""

from contextlib import suppress
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

import trio

from simulation.node.hook_worker import HookWorker
from tremula import HookContext
from tremula.client import Client
from tremula.errors import TremulaError
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.earlier import Earlier
from tremula.runtime.calls.attempt import call_async
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.worker_hooks import find_hooks
from tremula.runtime.runner.protocol import AttemptRequest


class Worker:
    """Opens one session after another, until it is stopped."""

    def __init__(self, module: ModuleType) -> None:
        self.session: HookWorker | None = None
        self.has_stopped = False
        self._hooks = find_hooks([module])
        self._is_stopping = False

    @property
    def is_active(self) -> bool:
        """Whether all of its hooks have the active policy."""
        session = self.session
        if session is None or session.has_ended:
            return False
        assert not session.refusals, session.refusals
        return session.is_ready and not any(session.standby.values())

    async def run(self, client: Client) -> None:
        declarations: list[Any] = [each[0].declaration for each in self._hooks.values()]
        while not self._is_stopping:
            self.session = HookWorker(declarations, partial(self._handle, client))
            with suppress(TremulaError):
                await self.session.run(client)
            await trio.sleep(0.1)
        self.has_stopped = True

    def stop(self) -> bool:
        """Ask it to drain, and return whether it has stopped."""
        self._is_stopping = True
        if self.session is not None:
            self.session.drain()
        return self.has_stopped

    async def _handle(self, client: Client, request: AttemptRequest, delivery: Delivery) -> Outcome:
        on_change, on_reset = self._hooks[request.handler]
        site: Any = SimpleNamespace(of_async=lambda origin: client)
        assert request.timeout_ms is not None
        deadline = Deadline(request.timeout_ms, trio.current_time)
        context = HookContext(
            deliveries=tuple(map(Delivery.from_wire, request.deliveries)),
            handler=request.handler,
            attempt=request.attempt,
            fencing_token=request.token,
            cluster_id=request.cluster[0],
            log=site,
            clients=site,
            scope=deadline.trio_scope(),
            is_batch=request.is_batch,
            earlier=Earlier(request.follows, request.values),
        )
        function = (on_reset if delivery.is_reset else on_change).function
        return await deadline.under_trio(call_async(function, context), context, "")
