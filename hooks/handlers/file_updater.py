"""Render a file, check it, replace it and run its reload command.

File handlers on a node and `cluster template` share this. Unchanged content is not written and
causes no command. A pending reload is recorded on disk before the file is replaced, and cleared
when the command has succeeded, so it survives a crash.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import trio

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.file_settings import MEMBERS, FileSettings, Renderer
from hooks.handlers import managed_file
from hooks.handlers.managed_file import TargetFile
from hooks.handlers.placeholders import FILE_VARIABLE, insert_path
from hooks.handlers.renderers import NamedValue, Rendering, render
from hooks.handlers.shell import KEEP_VARIABLE, OutputTail
from hooks.limits import HookLimits
from hooks.processes.command import Command
from hooks.system_ports import Spawn
from hooks.templates.renderer import TemplateRenderer
from hooks.templates.store import PREFIX, Query, RenderError, Store
from tremula.runtime.processes.process_tree import describe_status

RELOAD_TIMEOUTS_MAX: Final = 3
"""Attempts per version of a file. Each one may interrupt a slow restart of a service."""

RunBlocking = Callable[..., Awaitable[Any]]
"""Runs `function(*arguments)` where it may block on disk I/O."""
OnExit = Callable[[list[str], int | None], None]
"""Receives the arguments and the exit status of each command that ran."""


class WriteError(Exception):
    """The file cannot or may not be written."""


class CommandError(Exception):
    """The check command or the reload command failed. Its output follows a ": "."""


class Update(NamedTuple):
    """The result of a successful update."""

    rendering: Rendering
    is_written: bool
    is_reloaded: bool


class ManagedFile(NamedTuple):
    """A file handler with its data source, and how its file and commands are handled."""

    handler: HandlerDefinition
    store: Store
    target: TargetFile
    environment: Mapping[str, str]  # of the commands
    source: bytes | None = None  # the template, if it does not come from a regular file
    timeout_setting: str = "`timeout`"  # how the user raises the time limit of the commands


def target_of(handler: HandlerDefinition, writer: str, limits: HookLimits) -> TargetFile:
    """Describe the file of a file handler."""
    settings = FileSettings.of(handler.settings)
    return TargetFile(
        path=str(settings.path),
        writer=writer,
        mode=settings.mode,
        has_marker=settings.template is None and settings.renderer is Renderer.HOSTS,
        is_template=settings.template is not None,
        is_block=settings.block,
        overwrites=settings.overwrite,
        bytes_max=limits.rendered_bytes_max,
    )


class FileUpdater:
    """Updates files. The caller runs one update per file at a time, and finally calls `aclose`."""

    def __init__(
        self,
        environment: Mapping[str, str],
        limits: HookLimits,
        spawn: Spawn = trio.lowlevel.open_process,
        run_blocking: RunBlocking = trio.to_thread.run_sync,
    ) -> None:
        self._limits = limits
        self._spawn = spawn
        self._run_blocking = run_blocking
        self._templates = TemplateRenderer(spawn, environment, limits)
        self.reload_timeouts = Counter[str]()  # by path, since the file was last written

    async def aclose(self) -> None:
        """Stop the template worker."""
        await self._templates.aclose()

    async def render(self, file: ManagedFile) -> Rendering:
        """Return the content for the current data. Raises RenderError."""
        handler, settings = file.handler, FileSettings.of(file.handler.settings)
        if settings.template is not None:
            content = await self._templates.render(
                settings.template, file.store, handler.timeout_ms, file.source
            )
            return Rendering(content, (), None)
        query = Query(MEMBERS) if settings.source == MEMBERS else Query(PREFIX, settings.source)
        rows = (await file.store.read([query]))[query]
        skipped = len(query.argument)
        rendering = render(handler, [NamedValue(name[skipped:], value) for name, value in rows])
        size, bytes_max = len(rendering.content), self._limits.rendered_bytes_max
        if size > bytes_max:
            raise RenderError(f"{settings.path}: {size} bytes; at most {bytes_max}")
        return rendering

    async def update(self, file: ManagedFile, on_exit: OnExit) -> Update:
        """Bring the file up to date. Raises RenderError, WriteError or CommandError."""
        try:
            try:
                rendering = await self.render(file)
                is_written = await self._write(file, rendering.content, on_exit)
                if is_written:
                    del self.reload_timeouts[file.target.path]
            except RenderError, CommandError:
                await self._reload(file, on_exit)  # for an earlier version that passed its check
                raise
            return Update(rendering, is_written, await self._reload(file, on_exit))
        except OSError as error:
            path = file.target.path
            reason = error.strerror or error
            if isinstance(error, FileNotFoundError) and not Path(path).parent.exists():
                reason = f"there is no folder {Path(path).parent}"
            raise WriteError(f"{path} cannot be written: {reason}") from None

    async def _write(self, file: ManagedFile, content: bytes, on_exit: OnExit) -> bool:
        settings, target = FileSettings.of(file.handler.settings), file.target
        blocking = self._run_blocking
        if settings.commands() and await blocking(managed_file.is_outdated, target, content):
            if settings.check_command:
                candidate = await blocking(managed_file.write_candidate, target, content)
                try:
                    problem = await self._run(file, settings.check_command, candidate, on_exit)
                finally:
                    with trio.CancelScope(shield=True):
                        await blocking(managed_file.remove, candidate)
                if problem:
                    raise CommandError(f"the check failed, so {target.path} is kept: {problem}")
            if settings.reload_command:
                return bool(await blocking(managed_file.update_for_reload, target, content))
        return bool(await blocking(managed_file.update_file, target, content))

    async def _reload(self, file: ManagedFile, on_exit: OnExit) -> bool:
        command, target = FileSettings.of(file.handler.settings).reload_command, file.target
        if not command or not await self._run_blocking(managed_file.is_reload_pending, target):
            return False
        if self.reload_timeouts[target.path] >= RELOAD_TIMEOUTS_MAX:
            raise CommandError(
                f"{target.path} is written, but the reload timed out {RELOAD_TIMEOUTS_MAX} times"
                f" and waits for the next change; raise {file.timeout_setting}"
            )
        if problem := await self._run(file, command, target.path, on_exit, is_reload=True):
            raise CommandError(f"{target.path} is written, but the reload failed: {problem}")
        with trio.CancelScope(shield=True):
            await self._run_blocking(managed_file.clear_pending_reload, target)
        return True

    async def _run(
        self,
        file: ManagedFile,
        words: tuple[str, ...],
        path: str,
        on_exit: OnExit,
        is_reload: bool = False,
    ) -> str | None:
        """Run a command for the file at `path`. Return why it failed, or None."""
        arguments, grace_s = insert_path(words, path), self._limits.shell_grace_ms / 1000
        environment = {**file.environment, FILE_VARIABLE: path}
        if is_reload:  # It may start its service.
            environment[KEEP_VARIABLE] = "1"
        command = Command(
            arguments, environment, keep_background=is_reload, grace_s=grace_s, spawn=self._spawn
        )
        try:
            await command.start()
        except OSError as error:
            return f"{arguments[0]} cannot be started: {error.strerror or error}"
        output, timeout_ms = OutputTail(self._limits.error_bytes_max // 2), file.handler.timeout_ms
        try:
            async with command.communicate(b"", output.add, output.add):
                try:
                    with trio.move_on_after(timeout_ms / 1000) as timeout:
                        await command.process.wait()
                finally:  # No other node takes over a file, so a cancellation can wait too.
                    if command.process.returncode is None:
                        with trio.CancelScope(shield=True):
                            await command.stop(grace_s)
        finally:
            on_exit(arguments, command.process.returncode)
        if timeout.cancelled_caught:
            self.reload_timeouts[file.target.path] += is_reload
            return f"stopped at its timeout of {timeout_ms} ms; {file.timeout_setting} sets it"
        if status := command.process.returncode:
            return f"{describe_status(status)}: {output.text().strip()}".removesuffix(": ")
        return None
