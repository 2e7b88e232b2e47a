"""Run the hooks of one version of the code, through whichever node is available.

`HookAttachment` declares the hooks to a node, which accepts or refuses each, and keeps that session
open. This subclass adds the connection, the process that runs the hooks (`pool`), and the health
check. `template` describes the imported code, and its `routes` are the code's jobs.

Nothing that happens to the hooks stops a worker's jobs, because their module may also have hooks
that are meant for the nodes.
"""

from collections.abc import Iterable
from typing import Final

import trio

from tremula.client import open_trio_client
from tremula.client.api.hook_worker.attachment import WATCH_INTERVAL_S, HookAttachment
from tremula.client.connection.environment import ConnectionSettings
from tremula.errors import NoLeader
from tremula.groups.worker_session import HookRefusal
from tremula.runtime.loading.program import WorkerError
from tremula.runtime.supervisor.hook_pool import HookPool
from tremula.runtime.supervisor.template import Template

START_WAIT_S: Final = 10.0  # for which jobs wait for the hooks of their code


class HookWorker(HookAttachment):
    """Its owner closes `pool` and `template`."""

    def __init__(self, template: Template, pool: HookPool) -> None:
        super().__init__(
            template.hooks,
            lambda name: template.plan_by_route[None, name],
            pool,
            keeps_trying=bool(template.routes),
        )
        self.template = template
        self.pool = pool
        self.is_launched = False
        self.ended = trio.Event()
        self._waited_s = 0.0

    async def run(self, connection: ConnectionSettings) -> None:
        """Work until drained. Raises WorkerError if a worker without jobs loses all its hooks."""
        endpoints, tls, options = connection
        try:
            if self._declarations:
                async with open_trio_client(endpoints, tls=tls, options=options) as client:
                    await self.keep_attached(client.dispatcher)
            else:
                self._decide([])
        finally:
            self.started.set()
            self.ended.set()
        if self._has_deployed and not self._is_draining:
            raise WorkerError("the cluster no longer accepts this worker's hooks; see above")

    async def wait_started(self) -> None:
        """Wait a limited time for the hooks, because a new one misses what a job sends earlier."""
        while not self.started.is_set() and self._waited_s < START_WAIT_S:
            with trio.move_on_after(WATCH_INTERVAL_S):
                await self.started.wait()
            session = self._session
            if session is None or session.link is None or isinstance(session.error, NoLeader):
                self._waited_s = 0.0  # no job could run either, until the cluster is back
            else:
                self._waited_s += WATCH_INTERVAL_S

    def problem(self) -> str | None:
        """Return why this worker should not replace another one, or None."""
        has_jobs = bool(self.template.routes)
        for name, reason, _ in self.refusals.values():
            if reason == "conflict" or (reason != "on_nodes" and not has_jobs):
                return f'the hook "{name}" was refused'
        if self.ended.is_set():
            return None
        if not self.pool.can_start:
            return "a process did not start"
        if self._session is None or self._session.is_over or not self._session.ready.is_set():
            return "no contact with the cluster"
        return None

    def _decide(self, by_cluster: Iterable[HookRefusal]) -> None:
        super()._decide(by_cluster)
        if self.accepted and self.pool.template is None:
            self.pool.use(self.template)
            self.pool.start_process()
