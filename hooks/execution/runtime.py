"""The entry point that runs all of a node's configured hooks.

    runtime = HookRuntime(HookEnvironment(port=port, environment=os.environ), config, boot_id=...)
    await nursery.start(runtime.run)      # raises if modules or handlers are invalid
    await runtime.serve()                 # only this step needs the cluster
    ...
    await runtime.reload(config)          # if invalid, raises and keeps the old configuration
    ...
    await runtime.stop()

A reload builds a new generation, with its own handler host, next to the running one. It replaces
the old generation only once it has started (see `take_over`).
"""

from collections.abc import Mapping

import trio

from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerType
from hooks.configuration.schedules import DeclaredSchedule
from hooks.configuration.sections import HooksConfig, LoadProblem
from hooks.execution.generation import Generation, HookEnvironment, HooksRefused
from hooks.execution.service import HookService
from hooks.handlers.host import HostNotStarted, PythonRunner
from hooks.replicated import worker_hooks
from hooks.webhooks import state as webhook_state
from tremula.runtime.loading.registry import Registry

__all__ = ["HookRuntime", "HooksRefused"]


class HookRuntime:
    """Runs the hooks of one node."""

    def __init__(
        self,
        env: HookEnvironment,
        config: HooksConfig,
        *,
        boot_id: str,
        registry: Registry | None = None,
    ) -> None:
        """With a `registry`, Python handlers run in this process instead of a handler host.

        This is for simulation and embedding. The registry must already contain `config.modules`.
        """
        self.env = env
        self._boot_id = boot_id
        self._boots = 0
        self._registry = registry
        self._current = self._new_generation(config, None)
        self.newest = self._current  # the current generation, or a later one that was refused
        self._generations = [self._current]  # all that are running; the last is current
        self._reload_lock = trio.Lock()
        self._reloading: trio.CancelScope | None = None
        self._nursery: trio.Nursery | None = None
        self._stopped = trio.Event()

    @property
    def watched(self) -> set[Generation]:
        """The generations whose files cause a reload: a change may also fix a refused one."""
        return {self._current, self.newest}

    @property
    def config(self) -> HooksConfig:
        """The active configuration."""
        return self._current.config

    @property
    def service(self) -> HookService | None:
        """The service that represents this node, or None before `serve`."""
        return self._current.service

    @property
    def runners(self) -> Mapping[HandlerType, Runner]:
        """The runners by handler type. Empty before `serve`."""
        return self._current.runners

    @property
    def host(self) -> PythonRunner | None:
        return self._current.host

    @property
    def problems(self) -> tuple[LoadProblem, ...]:
        """The load errors of items that this node is running without."""
        return self._current.problems

    @property
    def schedules(self) -> tuple[DeclaredSchedule, ...]:
        """The schedules declared in this node's files."""
        return self._current.schedules

    @property
    def queues(self) -> list[str] | None:
        """The queues of this node's handlers, or None unless all of its code has loaded."""
        return self._current.queues

    @property
    def is_inline(self) -> bool:
        """Whether Python handlers come from a registry and run in this process."""
        return self._registry is not None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the handlers and report started, then serve from `serve` until `stop`.

        Raises HostNotStarted or HooksRefused, instead of reporting started, if the configuration
        cannot be run.
        """
        refusal: HostNotStarted | HooksRefused | None = None
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await nursery.start(self._current.run)
            except (HostNotStarted, HooksRefused) as error:
                refusal = error  # raised below, so that the nursery does not wrap it
            else:
                task_status.started()
                await self._stopped.wait()
            nursery.cancel_scope.cancel()
        if refusal is not None:
            raise refusal

    async def serve(self) -> None:
        """Start serving the handlers that `run` loaded. Return once the service runs."""
        await self._current.serve()

    async def reload(self, config: HooksConfig) -> None:
        """Switch to `config`, and wait for the old generation's longest attempt to finish.

        Raises HostNotStarted or HooksRefused, and changes nothing, if `config` cannot be loaded.
        """
        with trio.CancelScope() as scope:
            async with self._reload_lock:
                if self._stopped.is_set() or self._nursery is None:
                    return
                self._reloading = scope
                old = self._current
                new = self._new_generation(config, old)
                self.newest = new
                await self._nursery.start(new.run)
                await new.serve()
                self._generations.append(new)
                self._current = new
                assert new.service is not None, "it has started"
                assert old.service is not None, "it runs"
                await take_over(new.service, old.service)
                await old.shut_down_host()
                self._generations.remove(old)

    async def stop(self) -> None:
        """Stop gracefully, so that no event is handled twice (see `HookService.stop`)."""
        if self._reloading is not None:
            self._reloading.cancel()
        async with trio.open_nursery() as nursery:
            for generation in self._generations:
                nursery.start_soon(generation.stop)
        self._stopped.set()

    def _new_generation(self, config: HooksConfig, old: Generation | None) -> Generation:
        self._boots += 1
        boot_id = self._boot_id if old is None else f"{self._boot_id}.{self._boots}"
        return Generation(
            self.env, config, boot_id=boot_id, registry=self._registry, predecessor=old
        )


async def take_over(new: HookService, old: HookService) -> None:
    """Hand over from `old` to the running service `new`, then stop `old`.

    `old.retire()` must have been called before `new` started. If this call is cancelled, both
    services keep running.

    The new service joins each group as the old one's successor. For each partition, the old service
    finishes its attempts, checkpoints them and releases the partition, and only then does the new
    one get it. So nothing runs twice, and a slow handler delays only its own partition.
    """
    await new.wait_settled()
    await old.stop()  # each partition moves as soon as it is released
    names = (handler.name for handler in new.handlers)
    stored = (*webhook_state.ids(new.port.connection), *worker_hooks.owners(new.port.connection))
    new.history.forget_all_but({*names, *stored})
