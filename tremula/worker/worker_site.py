"""The processes of a worker program, which have its credentials and write to its log.

Workers and nodes run user code in the same kind of child process, and a `Site` supplies what
differs. A worker starts its children with its own command line, so that command calls `take_role`
first. A *starter* is the hook that `@workflow(on=...)` adds, to start a run for each event.
"""

from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import trio

from tremula.client.api.client import TrioClient, make_client
from tremula.client.api.jobs.handle import start_attempt_span
from tremula.client.api.jobs.work.starters import start_runs, starters_of
from tremula.client.worker_clients import WorkerClients
from tremula.events.event import Event
from tremula.net.dialer import TcpDialer
from tremula.runtime.api.context import HookContext, JobChannel, Log
from tremula.runtime.calls.attempt import log_failure
from tremula.runtime.calls.logs import WorkerLog
from tremula.runtime.calls.outcomes import Outcome
from tremula.runtime.loading.decisions import decide_isolation
from tremula.runtime.loading.program import Handler, WorkerError
from tremula.runtime.loading.routes import checked_definition
from tremula.runtime.project import current_variables
from tremula.runtime.runner.loops import TRIO
from tremula.runtime.runner.protocol import AttemptRequest
from tremula.runtime.runner.site import Site
from tremula.runtime.runner.template_main import given_role
from tremula.runtime.tasks.span_relay import Relay
from tremula.runtime.tasks.tracing import Span
from tremula.worker.program import CodeDetails, WorkerProgram


def take_role(program: WorkerProgram) -> None:
    """Return only if this process is the supervisor."""
    if role := given_role():
        role.take(_WorkerSite(program))


def _with_isolation(handlers: Sequence[Handler]) -> list[Handler]:
    """Add each job's isolation. Raises WorkerError."""
    hooks = [each for each in handlers if each.queue is None]
    jobs = []
    for job in (each for each in handlers if each.queue is not None):
        isolation = decide_isolation(job.function)
        if isolation.value == "none":
            if hooks:
                raise WorkerError(
                    f'{job.names or job.queue} has isolation="none", but only nodes run jobs in the'
                    ' process of their hooks: use "shared", or run the module on the nodes'
                )
            isolation = isolation._replace(value="shared")
        jobs.append(job._replace(isolation=isolation))
    return jobs + hooks


class _WorkerSite(Site):
    """Its `details` are a `CodeDetails`."""

    fails_late_jobs = True

    def __init__(self, program: WorkerProgram) -> None:
        self.modules = program.modules
        self._program = program
        self._clients: dict[str | None, WorkerClients] = {}

    def load(self) -> Sequence[Handler]:
        handlers = _with_isolation(self._program.load())
        has_starters = bool(starters_of(each.function for each in handlers))
        self.details = CodeDetails(has_starters, current_variables())
        return handlers

    def clients(self, queue: str | None) -> WorkerClients:
        if queue not in self._clients:
            trio_client = cache(partial(self._open_trio_client, queue))
            self._clients[queue] = WorkerClients(self._program.connection_of(queue), trio_client)
        return self._clients[queue]

    def follow(self, move: Sequence[Any]) -> None:
        self.clients(None).follow(move)

    def finish(self, context: HookContext, outcome: Outcome) -> Outcome:
        if context.delivery.logs_failure(context.attempt):
            log_failure(context, outcome)
        return outcome

    def log(self, request: AttemptRequest, event: Event, channel: JobChannel) -> Log:
        return WorkerLog(event.revision, channel)

    def start_span(self, request: AttemptRequest, event: Event, relay: Relay | None) -> Span | None:
        if request.queue is None:
            return None  # the node exports the spans of hooks
        return start_attempt_span(request.queue, event, request.attempt, relay)

    async def start_runs(self, handlers: Sequence[Handler], channel: int) -> None:
        async with trio.open_nursery() as nursery:
            for handler in handlers:
                for starter in starters_of([handler.function]):
                    queue = checked_definition(handler.function).queue  # `--queue` may differ
                    nursery.start_soon(start_runs, self._open_trio_client(queue), starter)
            await trio.lowlevel.wait_readable(channel)
            nursery.cancel_scope.cancel()

    def close(self) -> None:
        for clients in self._clients.values():
            clients.close()

    def _open_trio_client(self, queue: str | None) -> TrioClient:
        endpoints, tls, options = self._program.connection_of(queue)
        nursery = TRIO.nursery
        return make_client(nursery, endpoints, network=TcpDialer(nursery), tls=tls, options=options)
