"""File handlers, which render a local file from the state that this node has applied.

The file is rendered at startup and for each of the handler's events. An event only signals a
change: the content always comes from the latest state. A failure is reported as a problem of the
handler, and retried until the file is up to date, even if no further event arrives.

`FileRunner` decides when to update a file, and `FileUpdater` renders and writes it. Each handler
reads through a `_NodeStore`, which remembers (*follows*) the keys and prefixes that were read. The
hook service asks `ignores`, so that a template is not rendered for changes of other keys.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final

import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.file_settings import FileSettings
from hooks.handlers import shell
from hooks.handlers.file_updater import (
    CommandError,
    FileUpdater,
    ManagedFile,
    RunBlocking,
    Update,
    WriteError,
    target_of,
)
from hooks.limits import DEFAULT_LIMITS, PROBLEM_BYTES_MAX, HookLimits
from hooks.ports import ClusterPort, Spawn
from hooks.replicated import registrations
from hooks.templates.store import KEY, MEMBERS, PREFIX, Query, RenderError, Store, TooMuchData, View
from pubsub import group_reads, history
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.runtime.processes.process_tree import describe_status
from tremula.runtime.tasks import causes
from tremula.values.encoding import keep_tail, shorten

ReportProblem = Callable[[str, str | None], None]
"""Reports a handler's problem on this node. None clears it."""

_OMISSIONS_LOGGED_MAX: Final = 10
_RETRY_FIRST_S: Final = 1.0


class _NodeStore(Store):
    """Reads the node's applied state, and tells which events change the data that was read."""

    def __init__(self, port: ClusterPort, limits: HookLimits) -> None:
        self._port = port
        self._limits = limits
        self._followed: set[Query] = set()
        self._prefixes: tuple[str, ...] = ()

    async def read(self, queries: Collection[Query]) -> View:
        if not self._followed.issuperset(queries):
            self.follow_only(self._followed.union(queries))  # first, so that no change is missed
        of_keys = [query for query in queries if query.function != MEMBERS]
        limits = self._limits.rendered_keys_max, self._limits.rendered_bytes_max
        selectors = [(query.argument, query.function == PREFIX) for query in of_keys]
        found = await self._port.read_keys(selectors, *limits)
        if found is None:
            raise TooMuchData(of_keys, *limits)
        view = dict(zip(of_keys, found, strict=True))
        if Query(MEMBERS) in queries:
            view[Query(MEMBERS)] = [(name, at.encode()) for name, at in self._port.members()]
        return view

    def follow_only(self, queries: Collection[Query]) -> None:
        self._followed = set(queries)
        self._prefixes = tuple(query.argument for query in queries if query.function == PREFIX)

    def is_changed_by(self, delivery: Delivery) -> bool:
        if not delivery.topic.startswith("hooks.kv."):
            return Query(MEMBERS) in self._followed and delivery.topic.startswith("hooks.cluster.")
        key = delivery.event.key or ""
        return key.startswith(self._prefixes) or (KEY, key) in self._followed


class FileRunner(Runner):
    """Runs the attempts of file handlers."""

    def __init__(
        self,
        port: ClusterPort,
        *,
        environment: Mapping[str, str] | None = None,
        limits: HookLimits = DEFAULT_LIMITS,
        spawn: Spawn = trio.lowlevel.open_process,
        run_blocking: RunBlocking = trio.to_thread.run_sync,
        predecessor: FileRunner | None = None,
    ) -> None:
        """`environment` is the node's. A `predecessor` still runs during a reload."""
        self._port = port
        self._environment = environment or {}
        self._limits = limits
        self._updater = FileUpdater(self._environment, limits, spawn, run_blocking)
        self._locks: dict[str, trio.Lock] = predecessor._locks if predecessor else {}  # by path
        self._stores: dict[str, _NodeStore] = {}  # by handler, from its first render
        self._errors: dict[str, str] = {}  # of the handlers whose last update failed
        self._failed = trio.Event()  # set and replaced at each failure
        self._report_problem: ReportProblem = lambda handler, problem: None
        # the last omissions logged, by handler
        self._logged_omissions: dict[str, tuple[tuple[str, str], ...]] = {}

    async def run(
        self,
        handlers: Iterable[HandlerDefinition],
        report_problem: ReportProblem,
        wait_caught_up: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        """Render the files of the file handlers, and retry failed updates until cancelled."""
        self._report_problem = report_problem
        try:
            async with trio.open_nursery() as nursery:
                for handler in handlers:
                    if handler.type is HandlerType.FILE:
                        nursery.start_soon(self._render_first, handler, wait_caught_up)
                        nursery.start_soon(self._retry_failures, handler)
        finally:
            await self._updater.aclose()

    async def execute(self, attempt: Attempt) -> Outcome:
        return await self._update(attempt.handler, attempt.delivery)

    def ignores(self, handler: HandlerDefinition, delivery: Delivery) -> bool:
        store = self._stores.get(handler.name)
        return store is not None and not store.is_changed_by(delivery)

    async def _render_first(
        self, handler: HandlerDefinition, wait_caught_up: Callable[[], Awaitable[None]]
    ) -> None:
        """Render at startup. A new handler gets events only once its group exists, so it is
        rendered again then."""
        await self._wait_until(self._may_render)
        settings = FileSettings.of(handler.settings)
        if settings.template or settings.commands():
            # A restarted node may be behind its file. It must not roll that back and reload.
            await wait_caught_up()
            # No key may change after `hook enable`. Polling costs less than a check at each write.
            while not self._is_enabled(handler):  # noqa: ASYNC110
                await trio.sleep(_RETRY_FIRST_S)
            await self._update(handler)
        elif handler.enabled:
            is_new = not self._has_group(handler)
            await self._update(handler)
            if is_new:
                await self._wait_until(partial(self._has_group, handler))
                await self._update(handler)

    def _may_render(self) -> bool:
        """Return whether the cluster is not paused. A joining node knows once it has a state."""
        port = self._port
        is_joining = not port.revision and port.node not in dict(port.members())
        return not (is_joining or history.is_paused(port.connection))

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            applied = trio.Event()
            unwatch = self._port.watch_applied(applied.set)
            try:
                await applied.wait()
            finally:
                unwatch()

    async def _retry_failures(self, handler: HandlerDefinition) -> None:
        while True:
            delay_s = _RETRY_FIRST_S
            while handler.name in self._errors:
                delay_s = min(delay_s, self._limits.backoff_ms_max / 1000)
                await trio.sleep(delay_s)
                delay_s *= 2
                if handler.name in self._errors and self._is_enabled(handler):
                    await self._update(handler)
            await self._failed.wait()

    def _has_group(self, handler: HandlerDefinition) -> bool:
        group = handler.group_of(self._port.node)
        return group_reads.describe(self._port.connection, group) is not None

    def _is_enabled(self, handler: HandlerDefinition) -> bool:
        registration = registrations.find(self._port.connection, handler.name)
        return handler.enabled if registration is None else bool(registration.enabled)

    async def _update(self, handler: HandlerDefinition, cause: Delivery | None = None) -> Outcome:
        file, name = self._file_of(handler), handler.name
        if cause is not None:
            variables = causes.Cause.of(self._port.cluster_id, name, [cause]).to_environment()
            file = file._replace(environment={**file.environment, **variables})
        async with self._locks.setdefault(file.target.path, trio.Lock()):
            try:
                update = await self._updater.update(file, partial(self._audit, name, cause))
            except (RenderError, WriteError, CommandError) as error:
                self._record_failure(name, error)
                return Failed(shorten(str(error), self._limits.error_bytes_max))
        if self._errors.pop(name, None) is not None:
            self._report_problem(name, None)
        self._log_omissions(handler, update.rendering.omitted)
        return Succeeded(output=keep_tail(_describe(update), self._limits.output_shown_bytes_max))

    def _file_of(self, handler: HandlerDefinition) -> ManagedFile:
        store = self._stores.setdefault(handler.name, _NodeStore(self._port, self._limits))
        target = target_of(handler, f"{self._port.node}.{handler.name}", self._limits)
        names = FileSettings.of(handler.settings).env
        environment = {
            **shell.BASE_ENVIRONMENT,
            **{name: self._environment[name] for name in names if name in self._environment},
            shell.HANDLER_VARIABLE: handler.name,
            shell.ATTEMPT_VARIABLE: "1",  # marks the process as a command for `orphans`
        }
        target = target._replace(may_lack_marker=self._port.is_upgraded)
        return ManagedFile(handler, store, target, environment)

    def _record_failure(self, name: str, error: Exception) -> None:
        problem, _, detail = (text := str(error)).partition(": ")
        if isinstance(error, WriteError):
            problem = text
        elif detail:  # The detail may quote values that the readers of problems must not see.
            problem = f"{problem}: see the node's log"
        if self._errors.get(name) != text:
            self._port.log.error("file not updated", handler=name, reason=text)
            self._report_problem(name, shorten(problem, PROBLEM_BYTES_MAX))
        self._errors[name] = text
        self._failed.set()
        self._failed = trio.Event()

    def _audit(
        self, name: str, cause: Delivery | None, arguments: list[str], status: int | None
    ) -> None:
        self._port.log.info(
            "command ended", handler=name, command=arguments, status=describe_status(status)
        )
        topic, hops = ("", 0) if cause is None else (cause.topic, cause.event.hops)
        self._port.command_ended(name, topic, hops, failed=status != 0)

    def _log_omissions(
        self, handler: HandlerDefinition, omitted: tuple[tuple[str, str], ...]
    ) -> None:
        """Log the omitted entries, unless they are the same as last time."""
        if omitted and self._logged_omissions.get(handler.name) != omitted:
            descriptions = [f"{name}: {reason}" for name, reason in omitted[:_OMISSIONS_LOGGED_MAX]]
            self._port.log.warning(
                "left out of a rendered file",
                handler=handler.name,
                count=len(omitted),
                entries="; ".join(descriptions),
            )
        self._logged_omissions[handler.name] = omitted


def _describe(update: Update) -> str:
    content, omitted, entries = update.rendering
    summary = f"{len(content)} bytes written" if update.is_written else "unchanged"
    summary += "" if entries is None else f", {entries} entries"
    summary += ", reloaded" if update.is_reloaded else ""
    return "\n".join([summary, *(f"left out: {name}: {reason}" for name, reason in omitted)])
