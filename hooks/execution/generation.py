"""A generation: the handler host, runners and service for one loaded configuration.

A node runs one generation at a time, except that the old and the new one overlap during a reload
(see `runtime`). This module only wires the components together.

A *runner* executes the attempts of one type of handler. The *handler host* is the runner for Python
functions and webhooks, which it runs in child processes.

A generation goes through these steps:

1. `run` starts the handler host if one is needed, and loads the handlers. A bad configuration fails
   here, while the previous generation is still working.
2. `serve` lets `run` continue. It builds the `HookService`, which reads events and runs handlers.
3. `stop` ends the service, and runs the shut-down callbacks of the handlers.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from hooks.attempts.runner import Runner
from hooks.configuration.assembly import as_problem, assemble
from hooks.configuration.definition import BUILT_IN, HandlerDefinition, HandlerType
from hooks.configuration.discovery import read_directory
from hooks.configuration.schedules import DeclaredSchedule
from hooks.configuration.sections import HooksConfig, LoadProblem
from hooks.configuration.terms import Problem
from hooks.execution import hook_files
from hooks.execution.service import HookService
from hooks.handlers.file_runner import FileRunner
from hooks.handlers.file_updater import RunBlocking
from hooks.handlers.host import HostNotStarted, PythonRunner
from hooks.handlers.host_code import HostCode
from hooks.handlers.inprocess import InlineRunner
from hooks.handlers.requirements import missing_requirement
from hooks.handlers.shell import ShellRunner
from hooks.jobs.async_limits import with_async_limits
from hooks.limits import DEFAULT_LIMITS, PROBLEM_BYTES_MAX, HookLimits
from hooks.ports import ClientFactory, ClusterPort, Spawn
from hooks.processes.watchdog import Watchdog
from hooks.webhooks.loader import webhook_factory
from tremula.runtime.api.context import Clients
from tremula.runtime.calls.hazard_reporter import HazardReporter
from tremula.runtime.loading.registry import Registry
from tremula.runtime.loading.sources import CodeSources
from tremula.runtime.project import current_variables, has_local_reads, setting, to_variables
from tremula.runtime.tasks.callables import is_async
from tremula.values.encoding import keep_tail
from tremula.values.hazards import Hazard, log_once

_IN_HOST: Final = (HandlerType.IN_PROCESS, *BUILT_IN)


class HooksRefused(Exception):
    """The configuration is inconsistent with the modules that it names."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        super().__init__("; ".join(map(str, problems)))
        self.problems = tuple(problems)


@dataclass(frozen=True, slots=True, kw_only=True)
class HookEnvironment:
    """The dependencies that all generations on a node share."""

    port: ClusterPort
    environment: Mapping[str, str]
    module_paths: Sequence[str] = ()
    limits: HookLimits = DEFAULT_LIMITS
    spawn: Spawn = trio.lowlevel.open_process
    client: ClientFactory | None = None  # for handlers in a handler host
    clients: Callable[[trio.Nursery], Clients] | None = None  # for handlers in this process
    built_in: Mapping[str, ClientFactory] = field(default_factory=dict)  # extra ones for a host
    run_blocking: RunBlocking = trio.to_thread.run_sync  # runs blocking file writes


class Generation:
    """The handlers of one loaded configuration and the components that run them."""

    def __init__(
        self,
        env: HookEnvironment,
        config: HooksConfig,
        *,
        boot_id: str,
        registry: Registry | None = None,
        predecessor: Generation | None = None,
    ) -> None:
        """With a `registry`, Python handlers run in this process instead of a handler host.

        With a `predecessor`, everything that it could load must load again.
        """
        self.config = config
        self.service: HookService | None = None  # set by `serve`
        self.host: PythonRunner | None = None
        self.runners: Mapping[HandlerType, Runner] = {}  # set by `serve`
        self.problems: tuple[LoadProblem, ...] = ()  # what this node could not load
        self.schedules: tuple[DeclaredSchedule, ...] = ()  # declared in this node's files
        self.queues: list[str] | None = None  # the job queues of its handlers, once all have loaded
        self._may_serve, self._serving = trio.Event(), trio.Event()
        self._hazards: HazardReporter | None = None  # set by `run`
        self._env = env
        self._boot_id = boot_id
        self._registry = registry
        self._predecessor = predecessor
        port, limits = env.port, env.limits
        self._watchdog = Watchdog(env.spawn)
        self._shell = ShellRunner(
            env.environment,
            port.log,
            rules=config.shell,
            limits=limits,
            spawn=env.spawn,
            watchdog=self._watchdog,
            on_end=port.command_ended,
        )
        self._files: FileRunner = FileRunner(
            port,
            environment=env.environment,
            limits=limits,
            spawn=env.spawn,
            run_blocking=env.run_blocking,
            predecessor=predecessor._files if predecessor else None,
        )
        self.directory_path = config.directory if config.enabled else None
        self.directory_stamps = hook_files.stamps((), self.directory_path)  # before it is read
        self._directory = read_directory(self.directory_path, limits)
        self._lazy_host: PythonRunner | None = (
            None  # for webhooks that are added to the cluster later
        )
        if registry is None and config.enabled:
            if self._needs_host():
                self.host = self._make_host()
            else:
                self._lazy_host = self._make_host()

    def _make_host(self) -> PythonRunner:
        env = self._env
        config = self.config
        code = HostCode(
            CodeSources(config.modules, self._directory.modules, config.entry_points),
            environment={**env.environment, **to_variables(config.declarations)},
            paths=env.module_paths,
            limits=env.limits,
            spawn=env.spawn,
            client=env.client,
            built_in={
                HandlerType.WEBHOOK.value: webhook_factory(self.config.webhooks),
                **env.built_in,
            },
        )
        return PythonRunner(code, env.port.log, self._on_hazard, env.port.fetch_keys)

    def _on_hazard(self, hazard: Hazard) -> None:
        assert self._hazards is not None, "handlers run only during `run`"
        self._hazards.add(hazard)

    def _log_hazard(self, hazard: Hazard) -> None:
        self._env.port.log.warning(
            "hazard",
            handler=hazard.handler,
            function=hazard.function,
            kind=hazard.kind,
            reason=hazard.text,
        )
        if self._registry is not None:  # this is the user's process, such as that of a test
            log_once(hazard)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the handlers and report started, then serve from `serve` until `stop`.

        Raises HostNotStarted or HooksRefused, instead of reporting started, if the configuration
        cannot be run. Loading does not contact the cluster.
        """
        self._hazards = HazardReporter(self._env.port.record_hazard, self._log_hazard)
        refusal: HostNotStarted | HooksRefused | None = None
        async with self._watchdog, trio.open_nursery() as nursery:
            try:
                if self.host is not None:
                    await nursery.start(self.host.run)
                elif self._lazy_host is not None:
                    await nursery.start(partial(self._lazy_host.run, on_demand=True))
                handlers = self._load()
            except (HostNotStarted, HooksRefused) as error:
                refusal = error  # raised below, so that the nursery does not wrap it
            else:
                task_status.started()
                await self._may_serve.wait()
                await self._serve(handlers, nursery)
            await self.shut_down_host()
            nursery.cancel_scope.cancel()
        if refusal is not None:
            raise refusal

    async def serve(self) -> None:
        """Start serving the loaded handlers in the cluster. Return once the service runs."""
        self._may_serve.set()
        await self._serving.wait()

    async def stop(self) -> None:
        """Stop gracefully, so that no event is handled twice (see `HookService.stop`)."""
        if self.service is not None:
            await self.service.stop()
        await self.shut_down_host()

    async def shut_down_host(self) -> None:
        """Wait for the shut-down callbacks of the handlers, which run only once."""
        if host := self.host or self._lazy_host:
            await host.shut_down()

    def _load(self) -> tuple[HandlerDefinition, ...]:
        """Return the handlers that this node can run."""
        handlers: tuple[HandlerDefinition, ...] = ()
        self._check_start_up()
        if self.config.enabled:
            source = self._registry.found if self._registry else []
            found = self.host.code.functions if self.host else source
            unread = [*self._directory.problems, *(self.host.code.problems if self.host else ())]
            tables, limits = self._directory.tables, self._env.limits
            try:
                assembly = assemble(self.config, found, tables, unread, limits, self._variables())
            except ValueError as error:
                raise HostNotStarted(str(error)) from None
            if fatal := assembly.fatal or self._new_problems(assembly.problems):
                raise HooksRefused([as_problem(problem) for problem in fatal])
            handlers = self._with_async_limits(assembly.handlers)
            self.problems = assembly.problems
            self.schedules = assembly.schedules
            if not self.problems:
                self.queues = sorted({each.queue for each in handlers if each.queue})
        self._log_problems(handlers)
        return handlers

    def _variables(self) -> Mapping[str, str]:
        """Return the project's settings, which its modules may have set."""
        if self.host is not None and self.host.code.template is not None:
            return self.host.code.variables
        return current_variables() | to_variables(self.config.declarations)

    def _with_async_limits(
        self, handlers: tuple[HandlerDefinition, ...]
    ) -> tuple[HandlerDefinition, ...]:
        async_ids: set[str | None] = set()
        if self.host is not None and self.host.code.template is not None:
            async_ids = {name for _, name in self.host.code.template.async_routes}
        elif self._registry is not None:
            async_ids = {name for name, each in self._registry.functions.items() if is_async(each)}
        try:
            return with_async_limits(handlers, async_ids, self._variables(), self._env.limits)
        except ValueError as error:
            raise HostNotStarted(str(error)) from None

    def _check_start_up(self) -> None:
        """Refuse a reload in which a start-up callback fails, unless it was failing before."""
        if self._predecessor is None or self.host is None:
            return
        old = self._predecessor.host
        for callback, error in self.host.startup_errors.items():
            if old is None or callback not in old.startup_errors:
                raise HostNotStarted(error)

    async def _serve(self, handlers: tuple[HandlerDefinition, ...], nursery: trio.Nursery) -> None:
        before = self._predecessor.service if self._predecessor is not None else None
        self.service = service = self._make_service(handlers, before, nursery)
        if before is not None:
            before.retire()
        nursery.start_soon(self._files.run, handlers, service.report_problem, service.wait_settled)
        async with trio.open_nursery() as serving:
            await serving.start(service.run)
            self._serving.set()

    def _make_service(
        self,
        handlers: tuple[HandlerDefinition, ...],
        before: HookService | None,
        nursery: trio.Nursery,
    ) -> HookService:
        self.runners = self._runners(nursery)
        sends_webhooks = self._registry is None or HandlerType.WEBHOOK in self._registry.built_in
        return HookService(
            self._env.port,
            (*handlers, *(problem.handler for problem in self.problems if problem.handler)),
            self.runners,
            boot_id=self._boot_id,
            publish_topics=self.config.publish_topics,
            load_problems=problems_by_name(self.problems, [handler.name for handler in handlers]),
            predecessor=before,
            limits=self._env.limits,
            sends_webhooks=self.config.enabled and sends_webhooks,
        )

    def _new_problems(self, problems: Iterable[LoadProblem]) -> list[LoadProblem]:
        """Return the problems that this reload introduced.

        Such a mistake was only just made, and must not take down handlers that are running.
        """
        if self._predecessor is None:
            return []
        known = {(problem.name, problem.text) for problem in self._predecessor.problems}
        return [problem for problem in problems if (problem.name, problem.text) not in known]

    def _log_problems(self, handlers: Iterable[HandlerDefinition]) -> None:
        log = self._env.port.log
        for problem in self.problems:
            log.error("not loaded", handler=problem.name, reason=str(problem))
        for handler in handlers:
            if handler.enabled and (reason := missing_requirement(handler, self._env.environment)):
                log.warning("handler will fail", handler=handler.name, reason=reason)

    def _needs_host(self) -> bool:
        handlers = [
            candidate.handler for file in self._directory.tables for candidate in file.handlers
        ]
        handlers += [veto.code for veto in self.config.vetoes if veto.code]
        return bool(
            self.config.modules or self._directory.modules or self.config.entry_points
        ) or any(handler.type in _IN_HOST for handler in (*self.config.handlers, *handlers))

    def _runners(self, nursery: trio.Nursery) -> dict[HandlerType, Runner]:
        runners: dict[HandlerType, Runner] = {
            HandlerType.SHELL: self._shell,
            HandlerType.FILE: self._files,
        }
        if self.host is not None:
            runners |= dict.fromkeys(_IN_HOST, self.host)
        elif self._lazy_host is not None:
            runners[HandlerType.WEBHOOK] = self._lazy_host
        elif self._registry is not None:
            clients = None if self._env.clients is None else self._env.clients(nursery)
            port = self._env.port
            inline = InlineRunner(
                self._registry,
                port.log,
                self._env.limits,
                clients,
                port,
                on_hazard=self._on_hazard,
                strict=setting("strict", to_variables(self.config.declarations)),
                local_reader=port.fetch_keys if has_local_reads(self._variables()) else None,
            )
            runners |= dict.fromkeys(_IN_HOST, inline)
        return runners


def problems_by_name(problems: Iterable[LoadProblem], loaded: Sequence[str]) -> dict[str, str]:
    """Return the load errors, keyed by handler name where it is known.

    A problem that only shares its name with a loaded handler gets another key, so that the handler
    still runs.
    """
    found: dict[str, str] = {}
    for problem in problems:
        is_other = problem.handler is None and problem.name in loaded
        key = problem.location or problem.text if is_other else problem.name
        text = f"{found[key]}; {problem}" if key in found else str(problem)
        found[key] = keep_tail(text, PROBLEM_BYTES_MAX)
    return found
