"""Reading the node's file again, and running what its [hooks] say in the place of what runs.

On SIGHUP, and when a file that the hooks are made from has changed: the node's own, those of the
hooks directory, the modules. What cannot be loaded changes nothing; what stands the same does
nothing; of the other sections it is only said that they need a restart. Each attempt is told by the
log and by an event.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import trio

from cluster.blocking import Blocking
from cluster.config import ConfigError, NodeConfig, load, located
from cluster.logs import NodeLog
from cluster.node.reporting import Reporting
from hooks.configuration.definition import HandlerDefinition
from hooks.execution import file_watch
from hooks.execution.file_watch import Stamp
from hooks.execution.runtime import HookRuntime, HooksRefused
from hooks.handlers.host import HostNotStarted
from hooks.schedules.config import DeclaredSchedule

SECTIONS: Final = ("node", "cluster", "listen", "tls", "raft", "limits", "log")
"""Those of a node's file that count only from its next start on."""


class _Files(NamedTuple):
    """What the files were like when they were looked at."""

    stamps: Mapping[str, Stamp]
    contents: Mapping[str, bytes | None]


class HookReload:
    """Reloads the hooks of one node; one reload at a time."""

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
        self._config = config
        self._environment = environment
        self._blocking = blocking
        self._log = log
        self._runtime = runtime
        self._asked = trio.Event()
        self._known = _Files({}, {})
        self._began_ns = started_ms * 1_000_000

    def ask(self) -> None:
        """Read the files again now, as far as they have changed."""
        self._asked.set()

    async def run(self, reporting: Reporting) -> None:
        """Until cancelled."""
        if self._config.file is None or self._runtime.is_inline:
            return  # what runs came from no file
        self._known = await self._loaded()
        while True:
            await self._wait()
            stamps = await self._look()
            contents = await self._read(stamps)
            if contents == self._known.contents:
                self._known = _Files(stamps, contents)
                self._log.info("reload: nothing has changed")
                continue
            before = _Files(stamps, contents)
            is_loaded = await self._reload(
                _changed_files(self._known.contents, contents), reporting
            )
            # other files may count now; what changes from here on is seen against these
            after = await self._look()
            read = await self._read([path for path in after if path not in before.contents])
            known = {path: before.contents.get(path, read.get(path)) for path in after}
            self._known = _Files(
                {path: before.stamps.get(path, stamp) for path, stamp in after.items()},
                # What was refused may name a file that nobody looks at yet: who asks again, after
                # he has mended that one, is not told that nothing has changed.
                known if is_loaded else {},
            )

    async def _loaded(self) -> _Files:
        """What the node has started with. A file that was written meanwhile may have been read
        before that: it counts as changed."""
        stamps = await self._look()
        settled = [path for path, stamp in stamps.items() if stamp.changed_ns < self._began_ns]
        return _Files({path: stamps[path] for path in settled}, await self._read(settled))

    async def _wait(self) -> None:
        """Until somebody asks, or files have changed and are the same at two looks in a row: who
        writes several files, or one in pieces, is not caught in the middle."""
        pause_s = self._config.limits.hooks.watch_poll_ms / 1000
        last: Mapping[str, Stamp] = self._known.stamps
        while True:
            timeout = pause_s if self._runtime.config.watch_files else float("inf")
            with trio.move_on_after(timeout):
                await self._asked.wait()
            if self._asked.is_set():
                self._asked = trio.Event()
                return
            stamps = await self._look()
            if stamps == last and stamps != self._known.stamps:
                return
            last = stamps

    async def _look(self) -> Mapping[str, Stamp]:
        runtime = self._runtime
        config = self._config
        own = [str(file) for file in (config.file, config.included) if file is not None]
        files = [*own, *runtime.config.schemas, *(runtime.host.main.files if runtime.host else ())]
        directory = runtime.config.directory if runtime.config.enabled else None
        return await self._blocking(file_watch.stamps, files, directory)

    async def _read(self, paths: Mapping[str, Stamp] | list[str]) -> Mapping[str, bytes | None]:
        return await self._blocking(file_watch.contents, list(paths))

    async def _reload(self, files: list[str], reporting: Reporting) -> bool:
        """Run what the files say now, or say why not; returns whether they were taken."""
        log, runtime = self._log, self._runtime
        log.info("reloading", files=files)
        path = self._config.file
        assert path is not None, "there is nothing to reload otherwise"
        before, schedules_before = _definitions(runtime), _schedules(runtime)
        is_loaded = False
        try:
            config = load(path, self._environment)
            await runtime.reload(config.hooks)
            is_loaded = True
            for callback in self.on_reloaded:
                callback()
            reporting.seed_capture(config.hooks.capture)
            problems = self._need_restart(config)
        except ConfigError as error:
            problems = [str(each) for each in error.problems]
        except HooksRefused as error:
            problems = [str(each) for each in located(path, error.problems).problems]
        except HostNotStarted as error:
            problems = [str(error)]
        changes: list[str] = []
        if is_loaded:
            changes = _changed("handler", before, _definitions(runtime))
            changes += _changed("schedule", schedules_before, _schedules(runtime))
        for problem in problems:
            log.error("not reloaded", reason=problem)
        if is_loaded:
            log.info("reloaded", changes=changes or ["code"])
        else:
            log.error("reload refused: everything goes on as before")
            if runtime.service is not None:  # what takes its place says nothing of this any more
                text = f"not reloaded, everything goes on as before: {'; '.join(problems)}"
                runtime.service.note_problem(str(path), text)
        reporting.config_reloaded(is_loaded, changes or files, problems)
        return is_loaded

    def _need_restart(self, config: NodeConfig) -> list[str]:
        started = self._config
        return [
            f"[{section}] has changed and needs a restart"
            for section in SECTIONS
            if getattr(config, section) != getattr(started, section)
        ]


def _definitions(runtime: HookRuntime) -> dict[str, HandlerDefinition]:
    service = runtime.service
    return {} if service is None else {each.name: each for each in service.handlers}


def _schedules(runtime: HookRuntime) -> dict[str, DeclaredSchedule]:
    return {each.name: each for each in runtime.schedules}


def _changed(noun: str, before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """What a reload did to the handlers or schedules, one text each."""
    names = sorted({*before, *after})
    return [
        f"{noun} {name} {_change(before.get(name), after.get(name))}"
        for name in names
        if before.get(name) != after.get(name)
    ]


def _change(before: object, after: object) -> str:
    if before is None:
        return "added"
    return "removed" if after is None else "changed"


def _changed_files(
    before: Mapping[str, bytes | None], after: Mapping[str, bytes | None]
) -> list[str]:
    return [path for path in sorted({*before, *after}) if before.get(path) != after.get(path)]
