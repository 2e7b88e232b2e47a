"""Simulated workers that run the `@hook` functions of a module."""

from types import ModuleType, SimpleNamespace
from typing import Any

import trio

from simulation.node.hook_worker import CURRENT_CALL, HookWorker
from tremula import HookContext
from tremula.client import TrioClient
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.attempt import call_async
from tremula.runtime.calls.deadlines import Deadline
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.worker_hooks import find_hooks
from tremula.runtime.project import has_local_reads
from tremula.runtime.runner.protocol import AttemptRequest


class Worker(HookWorker):
    """Its hooks use the client of its session, unless another one is given."""

    def __init__(self, module: ModuleType, client: TrioClient | None = None) -> None:
        self._handlers = find_hooks([module])
        self._client = self._own_client = client
        declarations: list[Any] = [each[0].declaration for each in self._handlers.values()]
        super().__init__(declarations, self._handle)

    @property
    def is_active(self) -> bool:
        """Whether all of its hooks have the active policy."""
        assert not self.refusals, self.refusals
        return self.is_ready and not any(self.standby.values())

    async def serve(self, client: TrioClient) -> None:
        self._client = self._own_client or client
        await super().serve(client)

    def leave_node(self) -> None:
        """Drain only the current session."""
        if self._session is not None:
            self._session.drain()

    def stop(self) -> bool:
        """Ask it to drain, and return whether it has stopped."""
        self.drain()
        return self.has_ended

    async def _handle(self, request: AttemptRequest, delivery: Delivery) -> Outcome:
        site: Any = SimpleNamespace(of_async=lambda origin: self._client)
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
            earlier=request.earlier,
        )
        read_keys, is_local = CURRENT_CALL.get().read_keys, has_local_reads()
        context.usage.key_reader = lambda keys, may, done: read_keys(keys, may and is_local, done)
        function = self._handlers[request.handler][-1 if delivery.is_reset else 0].function
        return await deadline.under_trio(call_async(function, context), context)
