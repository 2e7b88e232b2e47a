"""Reload the `[hooks]` of the configuration file while the node runs.

A reload happens on SIGHUP, and when the configuration file, a file in the hooks directory, a
module or a template changes. Hooks that cannot be loaded change nothing, and neither do unchanged
files. Changes to other sections are only reported as needing a restart. Each reload is logged and
published as an event.

Files are polled by their *stamp*, which is metadata from `stat`. Only if a stamp differs are the
digests of their contents compared.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import trio

from cluster.core.config import ConfigError, NodeConfig, load, located
from cluster.core.node.reporting import NodeReporter
from cluster.core.system.blocking import Blocking
from cluster.core.system.logs import NodeLog
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.terms import Problem
from hooks.execution import hook_files
from hooks.execution.runtime import HookRuntime, HooksRefused
from hooks.handlers.host import HostNotStarted
from tremula.file_watch import FileWatch, Stamps, differing, remove_bytecode

SECTIONS: Final = ("node", "cluster", "listen", "tls", "raft", "limits", "log")
"""The sections of the configuration file that take effect only at the next start."""


class HookReload:
    """Reloads the hooks of one node, one reload at a time."""

    def __init__(
        self,
        config: NodeConfig,
        runtime: HookRuntime,
        *,
        environment: Mapping[str, str],
        blocking: Blocking,
        log: NodeLog,
        started_ms: int,
    ) -> None:
        self.on_reloaded: list[Callable[[], None]] = []
        self.validators: list[Callable[[NodeConfig], Awaitable[list[Problem]]]] = []
        # What the files define, by kind and name. A reload reports the differences.
        self.definitions: dict[str, Callable[[], Mapping[str, object]]] = {
            "handler": partial(_definitions, runtime)
        }
        self._config = config
        self._environment = environment
        self._blocking = blocking
        self._log = log
        self._runtime = runtime
        self._requested = trio.Event()
        self._watch = FileWatch()
        self._started_ns = started_ms * 1_000_000

    def request_reload(self) -> None:
        """Request a reload of the files that have changed."""
        self._requested.set()

    async def run(self, reporting: NodeReporter) -> None:
        """Watch for changes and reload, until cancelled."""
        if self._config.file is None or self._runtime.is_inline:
            return  # the hooks did not come from a file
        before = {**self._runtime.newest.directory_stamps, **self._config.stamps}
        loaded = await self._loaded(before, self._started_ns)
        while True:
            await self._wait()
            stamps = await self._stat_files()
            contents = await self._read(stamps)
            if contents == loaded:
                self._watch.known = dict(stamps)
                self._log.info("reload: nothing has changed")
                continue
            changed = differing(loaded, contents)
            await self._blocking(remove_bytecode, changed)
            began_ns = time.time_ns()
            previous = self._runtime.newest
            is_loaded = await self._reload(changed, reporting)
            if self._runtime.newest is not previous:
                stamps = {**self._runtime.newest.directory_stamps, **stamps}
            loaded = await self._loaded(stamps, began_ns)
            if not is_loaded:
                # A rejected configuration may name a file that is not watched yet. Forget the
                # contents, so that a reload after that file is fixed is not skipped as unchanged.
                loaded = {}

    async def _loaded(self, before: Stamps, began_ns: int) -> Mapping[str, bytes | None]:
        """Return the digests of what a load has read, given the stamps from before that load.

        A file that was added, changed or removed meanwhile is unknown, and causes another load.
        """
        self._watch.begin_load(before, began_ns)
        stamps = await self._stat_files()
        contents = await self._read(stamps)
        for path in await self._blocking(self._watch.end_load, stamps):
            self._log.warning("ignoring a file that changes during each load", file=path)
        return {**contents, **dict.fromkeys(self._watch.changed(stamps), b"")}

    async def _wait(self) -> None:
        """Wait for a request, or until files have changed and are no longer being written."""
        pause_s = self._config.limits.hooks.watch_poll_ms / 1000
        while True:
            timeout = pause_s if self._runtime.config.watch_files else float("inf")
            with trio.move_on_after(timeout):
                await self._requested.wait()
            if self._requested.is_set():
                self._requested = trio.Event()
                return
            if self._watch.has_settled_change(await self._stat_files()):
                return

    async def _stat_files(self) -> Stamps:
        runtime = self._runtime
        config = self._config
        own = [str(file) for file in (config.file, config.included) if file is not None]
        templates = [
            handler.settings.template
            for handler in _definitions(runtime).values()
            if isinstance(handler.settings, FileSettings) and handler.settings.template
        ]
        stamps = dict(await self._blocking(hook_files.stamps, own, None, templates))
        for each in runtime.watched:
            files = [*each.config.schemas, *(each.host.code.files if each.host else ())]
            stamps |= await self._blocking(hook_files.stamps, files, each.directory_path)
        return stamps

    async def _read(self, paths: Iterable[str]) -> Mapping[str, bytes | None]:
        return await self._blocking(hook_files.content_digests, list(paths))

    async def _reload(self, files: list[str], reporting: NodeReporter) -> bool:
        """Load the current files or report why that failed. Return whether they were loaded."""
        log, runtime = self._log, self._runtime
        log.info("reloading", files=files)
        path = self._config.file
        assert path is not None, "there is nothing to reload otherwise"
        before = {noun: read() for noun, read in self.definitions.items()}
        is_loaded = False
        try:
            config = await self._load(path)
            await runtime.reload(config.hooks)
            is_loaded = True
            for callback in self.on_reloaded:
                callback()
            reporting.seed_capture(config.hooks.capture)
            problems = self._restart_warnings(config)
        except ConfigError as error:
            problems = [str(each) for each in error.problems]
        except HooksRefused as error:
            problems = [str(each) for each in located(path, error.problems).problems]
        except HostNotStarted as error:
            problems = [str(error)]
        changes: list[str] = []
        if is_loaded:
            for noun, read in self.definitions.items():
                changes += _changed(noun, before[noun], read())
        for problem in problems:
            log.error("not reloaded", reason=problem)
        if is_loaded:
            log.info("reloaded", changes=changes or ["code"])
        else:
            log.error("reload refused: the previous hooks keep running")
            if runtime.service is not None:  # the next successful reload clears this problem
                text = f"not reloaded, the previous hooks keep running: {'; '.join(problems)}"
                runtime.service.report_problem(str(path), text)
        reporting.config_reloaded(is_loaded, changes or files, problems)
        return is_loaded

    async def _load(self, path: Path) -> NodeConfig:
        """Load the configuration without holding the event loop, or raise ConfigError."""
        read = partial(load, path, self._environment, compiles_slow_schemas=False)
        config = await self._blocking(read)
        for validate in self.validators:
            if problems := await validate(config):
                raise located(path, problems)
        return config

    def _restart_warnings(self, config: NodeConfig) -> list[str]:
        started = self._config
        return [
            f"[{section}] has changed and needs a restart"
            for section in SECTIONS
            if getattr(config, section) != getattr(started, section)
        ]


def _definitions(runtime: HookRuntime) -> dict[str, HandlerDefinition]:
    service = runtime.service
    return {} if service is None else {each.name: each for each in service.handlers}


def _changed(noun: str, before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """Describe each definition that a reload added, changed or removed."""
    verbs = dict.fromkeys(before, "removed")
    verbs |= {name: "changed" if name in before else "added" for name in after}
    return [f"{noun} {name} {verbs[name]}" for name in differing(before, after)]
