"""`cluster template render | watch`: render templates on any machine that can reach the cluster.

Both commands reuse the nodes' *file handlers*, which keep a file up to date with keys. They build
such a handler from their options, and give it a `ClusterStore`, which reads the keys through a
client. `FileUpdater` renders, checks, writes and reloads. `_Watcher` repeats that whenever
`store.changed` is set: by a change of the data, an edit of the template, or SIGHUP.
"""

import os
import signal
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from typing import Annotated, Final

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure, failure_of, report
from cluster.cli.console.output import value_fields
from cluster.cli.console.quantities import duration_option
from cluster.cli.framework.files import output_path, read_file
from cluster.cli.framework.session import Cli
from cluster.cli.templates.store import ClusterStore, ReadForbidden
from cluster.core.config.validate import read_handlers
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.file_settings import FileSettings
from hooks.configuration.handlers import parse_handler
from hooks.execution import hook_files
from hooks.handlers.file_updater import (
    CommandError,
    FileUpdater,
    ManagedFile,
    WriteError,
    target_of,
)
from hooks.limits import DEFAULT_LIMITS, TEMPLATE_BYTES_MAX
from hooks.templates import sandbox
from hooks.templates.store import RenderError, Store
from tremula.client import TrioClient
from tremula.errors import TremulaError, Unauthorized
from tremula.file_watch import FileWatch

RETRY_FIRST_S: Final = 1.0
RETRY_S_MAX: Final = 10.0
_OPTION_OF_KEY: Final = {
    "check_command": "--check", "reload_command": "--reload", "mode": "--mode",
    "timeout_ms": "--step-timeout", "path": "DESTINATION",
}  # fmt: skip


async def _render(
    cli: Cli,
    file: Annotated[
        Path,
        typer.Argument(
            help="A Jinja2 template, - for standard input, or a *.toml file with a file handler."
        ),
    ],
    name: Annotated[
        str | None, typer.Option("--handler", help="The handler, if FILE defines several.")
    ] = None,
) -> None:
    """Print what a template or a file handler renders now. Writes no file and runs no command."""
    handler = _find_handler(file, name) or _handler(template=str(file), path=f"{file}.out")
    source = _load_template(handler)
    updater = FileUpdater(os.environ, DEFAULT_LIMITS)
    async with cli.client() as client, aclosing(updater):
        try:
            store = ClusterStore(client, DEFAULT_LIMITS)
            rendering = await updater.render(_managed_file(handler, store, source))
        except RenderError as error:
            raise _failure(error) from None
    for entry, reason in rendering.omitted:
        cli.out.note(f"left out: {entry}: {reason}", style="yellow")
    cli.out.show(value_fields(rendering.content), lambda: cli.out.raw(rendering.content))


async def _watch(
    cli: Cli,
    template: Annotated[Path, typer.Argument(help="A Jinja2 template.")],
    destination: Annotated[Path, typer.Argument(parser=output_path, help="The file to write.")],
    check: Annotated[
        str | None,
        typer.Option(
            "--check",
            metavar="COMMAND",
            help="Shell command that must accept the new content, at the path {file}.",
        ),
    ] = None,
    reload: Annotated[
        str | None,
        typer.Option("--reload", metavar="COMMAND", help="Shell command to run after a change."),
    ] = None,
    once: Annotated[bool, typer.Option("--once", help="Update the file once and exit.")] = False,
    mode: Annotated[
        str | None, typer.Option("--mode", metavar="OCTAL", help="Permissions, such as 600.")
    ] = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace a file that Tremula did not write.")
    ] = False,
    debounce_ms: Annotated[
        int, duration_option("--debounce", help="Time to collect changes before a render.")
    ] = "50ms",  # type: ignore[assignment]
    step_timeout_ms: Annotated[
        int, duration_option("--step-timeout", help="Time limit for a render and for each command.")
    ] = "30s",  # type: ignore[assignment]
    failover_ms: Annotated[
        int, duration_option("--failover", help="Switch nodes after this much silence.")
    ] = "500ms",  # type: ignore[assignment]
) -> None:
    """Keep a file up to date with the keys that its template reads, until Ctrl-C or SIGTERM.

    Unchanged content is not written and causes no reload. After a failure, the old file is kept and
    the update is retried. An edit of the template, or SIGHUP, renders again.
    """
    if os.path.realpath(template) == os.path.realpath(destination):  # noqa: ASYNC240 - at startup
        raise Failure("DESTINATION must not be the template itself", code=Exit.USAGE)
    if failover_ms < 100:
        raise Failure("--failover must be at least 100ms", code=Exit.USAGE)
    handler = _handler(
        template=str(template), path=str(destination.absolute()), check_command=check,
        reload_command=reload, mode=mode, overwrite=overwrite, timeout_ms=step_timeout_ms,
    )  # fmt: skip
    source = _load_template(handler)
    silence_s = failover_ms / 1000
    if not once:
        cli.options = replace(cli.options, ping_after_s=silence_s / 4, silence_s_max=silence_s)
    async with cli.client() as client, trio.open_nursery() as nursery:
        store = ClusterStore(client, DEFAULT_LIMITS, None if once else nursery)
        watcher = _Watcher(cli, _managed_file(handler, store, source), store)
        nursery.start_soon(watcher.handle_signals, nursery.cancel_scope, once)
        nursery.start_soon(_send_heartbeats, client, silence_s / 4)
        if source is None and not once:
            await nursery.start(watcher.follow_edits, str(template.absolute()))
        await watcher.run(debounce_ms / 1000, once)
        nursery.cancel_scope.cancel()


class _Watcher:
    """Updates one file whenever its data changes."""

    def __init__(self, cli: Cli, file: ManagedFile, store: ClusterStore) -> None:
        self._out = cli.out
        self._file = file
        self._store = store
        self._updater = FileUpdater(os.environ, DEFAULT_LIMITS)

    async def run(self, debounce_s: float, once: bool) -> None:
        """Update the file after each change, and retry a failed update with backoff.

        An error ends the command only with `once`, or if the first update cannot write the file or
        lacks access. Otherwise it is reported, unless it repeats the previous error.
        """
        problem: str | None = None
        retry_s, is_first = inf, True
        async with aclosing(self._updater):
            while True:
                self._store.changed = trio.Event()
                try:
                    await self._update(is_quiet=not is_first and problem is None)
                    problem, retry_s = None, inf
                except (RenderError, WriteError, CommandError, TremulaError) as error:
                    is_setup = isinstance(error, WriteError | ReadForbidden | Unauthorized)
                    failure = _failure(error)
                    if once or (is_first and is_setup):
                        raise failure from None
                    if failure.message != problem:
                        report(failure, self._out)
                    retry_s = RETRY_FIRST_S if problem is None else min(2 * retry_s, RETRY_S_MAX)
                    if isinstance(error, TremulaError):
                        retry_s = RETRY_FIRST_S / 4  # the client has already backed off
                    problem = failure.message
                if once:
                    return
                is_first = False
                with trio.move_on_after(retry_s):
                    await self._store.changed.wait()
                await trio.sleep(debounce_s)

    async def handle_signals(self, scope: trio.CancelScope, once: bool) -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGHUP) as signals:
            async for number in signals:
                if number == signal.SIGHUP:
                    self._updater.reload_timeouts.clear()
                    self._store.changed.set()
                elif once:
                    raise typer.Exit(128 + number)
                else:
                    scope.cancel()

    async def follow_edits(self, template: str, *, task_status: trio.TaskStatus[None]) -> None:
        """Render again when the template files have changed."""
        read_stamps = partial(hook_files.stamps, (), None, [template])
        watch = FileWatch(await trio.to_thread.run_sync(read_stamps))
        task_status.started()
        while True:
            await trio.sleep(DEFAULT_LIMITS.watch_poll_ms / 1000)
            stamps = await trio.to_thread.run_sync(read_stamps)
            if watch.has_settled_change(stamps):
                watch.known = dict(stamps)
                self._store.changed.set()

    async def _update(self, is_quiet: bool) -> None:
        _, written, reloaded = await self._updater.update(self._file, lambda *command: None)
        path = self._file.target.path
        if written or reloaded or not is_quiet:
            text = ("written" if written else "unchanged") + (", reloaded" if reloaded else "")
            fields = {"path": path, "written": written, "reloaded": reloaded}
            self._out.print_result(f"{path}: {text}", fields)


async def _send_heartbeats(client: TrioClient, interval_s: float) -> None:
    """Make the client notice a paused node. It ignores silence while it only has watches."""
    while True:
        await trio.sleep(interval_s)
        with suppress(TremulaError):  # the next update reports an outage
            await client.request("ping")


def _handler(**keys: object) -> HandlerDefinition:
    """Define a file handler from the options."""
    table = {key: value for key, value in keys.items() if value is not None}
    handler, problems = parse_handler({"name": "template", "type": "file", **table})
    if handler is None:
        key = str(problems[0].path[0])
        raise Failure(f"{_OPTION_OF_KEY.get(key, key)}: {problems[0].message}", code=Exit.USAGE)
    return handler


def _find_handler(file: Path, name: str | None) -> HandlerDefinition | None:
    """Return a file handler that `file` defines, or None if the file is a template."""
    handlers = read_handlers(file, os.environ) if file.suffix == ".toml" else None
    if handlers is None and name is None:
        return None
    files = {each.name: each for each in handlers or () if each.type is HandlerType.FILE}
    if name is None and len(files) == 1:
        (name,) = files
    if name not in files:
        choices = f"choose one with --handler: {', '.join(files)}" if files else "it has none"
        raise Failure(f"expected a file handler of {file}; {choices}", code=Exit.USAGE)
    return files[name]


def _load_template(handler: HandlerDefinition) -> bytes | None:
    """Check the template's syntax. Return its source if it cannot be read again, like a pipe."""
    path = FileSettings.of(handler.settings).template
    if path is None:
        return None
    source = read_file(Path(path), TEMPLATE_BYTES_MAX)
    if problem := sandbox.find_problem(path, source):
        raise Failure(problem, code=Exit.USAGE)
    return None if path != "-" and Path(path).is_file() and not path.startswith("/dev/") else source


def _managed_file(handler: HandlerDefinition, store: Store, source: bytes | None) -> ManagedFile:
    target = target_of(handler, "template", DEFAULT_LIMITS)
    target = target._replace(overwrite_hint="pass --overwrite")
    return ManagedFile(handler, store, target, os.environ, source, "--step-timeout")


def _failure(error: Exception) -> Failure:
    cause = error.__cause__ if isinstance(error, ReadForbidden) else None
    return failure_of(cause or error) or Failure(str(error))


COMMANDS = {"template render": _render, "template watch": _watch}
