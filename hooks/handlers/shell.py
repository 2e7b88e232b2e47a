"""Shell handlers, which run one command per attempt.

The command reads each event from stdin as one line of CloudEvents JSON. Its environment has a few
details of the event and is otherwise built from an allow list. It runs in its own session, and exit
code 0 means success. At the timeout all of its processes get SIGTERM, and SIGKILL after a grace
period. Unless the handler has `keep_background`, no process of its session outlives the attempt,
and `orphans` finds those that left it.

All output is read, and a limited amount is kept for the log, the history and the error message. A
command has no effects, because only Python code can return them.
"""

import os
import shutil
from codecs import getincrementaldecoder
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum
from typing import Final

import trio

from hooks.attempts.attempt import Attempt, JobOutput
from hooks.attempts.runner import Runner
from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.sections import ShellRules
from hooks.configuration.shell_settings import ShellSettings
from hooks.handlers.cancellation import forward_cancellation
from hooks.jobs import commands
from hooks.limits import DEFAULT_LIMITS, HookLimits
from hooks.ports import OnCommand, Spawn
from hooks.processes.command import Command
from hooks.processes.watchdog import Watchdog
from tremula.events.ancestry import event_id
from tremula.runtime.api.context import Log
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Postponed, Succeeded
from tremula.runtime.processes.process_tree import describe_status
from tremula.runtime.tasks import causes, tracing
from tremula.values import exact_json
from tremula.values.encoding import keep_tail

BASE_ENVIRONMENT: Final = {"PATH": "/usr/local/bin:/usr/bin:/bin", "LC_ALL": "C.UTF-8"}
ATTEMPT_VARIABLE: Final = "TREMULA_HOOK_ATTEMPT"  # set for every command
HANDLER_VARIABLE: Final = "TREMULA_HOOK_HANDLER"
KEEP_VARIABLE: Final = "TREMULA_HOOK_KEEP_BACKGROUND"  # exempts a command from `orphans`


class _Ending(Enum):
    EXITED = "exited"
    TIMEOUT = "timeout"
    CANCELLED = "cancelled"  # and killed, because another node may run the attempt


@dataclass(eq=False, repr=False)
class ShellRunner(Runner):
    """Runs the attempts of shell handlers."""

    _environment: Mapping[str, str]  # the node's, which supplies the values of an allow list
    _log: Log
    _: KW_ONLY
    rules: ShellRules = field(default_factory=ShellRules)
    limits: HookLimits = DEFAULT_LIMITS
    spawn: Spawn = trio.lowlevel.open_process
    watchdog: Watchdog | None = None
    on_end: OnCommand | None = None  # called after each command

    async def execute(self, attempt: Attempt) -> Outcome:
        settings = ShellSettings.of(attempt.handler.settings)
        if refusal := self.rules.refusal(settings):
            return Failed(refusal, final=True)
        started_at = trio.current_time()
        command = Command(
            [*ulimit_prefix(settings), *command_line(settings)],
            environment(attempt, self._environment),
            working_dir=settings.working_dir,
            keep_background=settings.keep_background,
            grace_s=self.limits.shell_grace_ms / 1000,
            spawn=self.spawn,
            watchdog=self.watchdog,
        )
        try:
            await command.start()
        except (OSError, ValueError) as error:
            reason = missing_program(attempt.handler, self._environment) or error
            return self._failed(FailureKind.ERROR, f"cannot be started: {reason}")
        printed = OutputTail(settings.output_bytes_max, attempt.job_output)
        errors = OutputTail(settings.output_bytes_max, attempt.job_output)
        ending = _Ending.CANCELLED
        try:
            async with command.communicate(stdin_bytes(attempt), printed.add, errors.add):
                ending = await self._wait(command, attempt)
        finally:
            self._audit(attempt, command.process, started_at, ending, printed, errors)
        return self._outcome(attempt, command.process.returncode, ending, printed, errors)

    def _outcome(
        self,
        attempt: Attempt,
        status: int | None,
        ending: _Ending,
        printed: OutputTail,
        errors: OutputTail,
    ) -> Outcome:
        output = keep_tail(_joined(printed, errors), self.limits.output_shown_bytes_max)
        if ending is _Ending.TIMEOUT:
            timeout_ms = attempt.handler.timeout_ms
            how = f"stopped at its timeout of {timeout_ms} ms ({describe_status(status)})"
            return self._failed(FailureKind.TIMEOUT, how, errors, output)
        if status != 0:
            final = status in ShellSettings.of(attempt.handler.settings).final_exit_codes
            if status == commands.POSTPONE_EXIT_CODE and attempt.is_job and not final:
                return Postponed(commands.delay_ms(errors.text(), printed.text()), output)
            return self._failed(FailureKind.ERROR, describe_status(status), errors, output, final)
        return Succeeded(output=output)

    async def _wait(self, command: Command, attempt: Attempt) -> _Ending:
        """Wait for the command to exit, or stop it at its timeout."""
        with trio.move_on_after(attempt.timeout_seconds):
            async with forward_cancellation(attempt, command.request_stop):
                await command.process.wait()
        if command.process.returncode is not None:
            return _Ending.EXITED
        await command.stop(self.limits.shell_grace_ms / 1000)
        return _Ending.TIMEOUT

    def _audit(
        self,
        attempt: Attempt,
        process: trio.Process,
        started_at: float,
        ending: _Ending,
        printed: OutputTail,
        errors: OutputTail,
    ) -> None:
        """Log the command and how it ended. Its output is logged only at debug level."""
        fields: dict[str, object] = {
            "handler": attempt.handler.name,
            "revision": attempt.delivery.revision,
            "attempt": attempt.number,
            "pid": process.pid,
        }
        self._log.info(
            "command ended",
            **fields,
            command=command_line(ShellSettings.of(attempt.handler.settings)),
            events=len(attempt.deliveries),
            status=describe_status(process.returncode),
            stopped=None if ending is _Ending.EXITED else ending.value,
            duration_ms=round((trio.current_time() - started_at) * 1000),
            stdout_bytes=printed.total,
            stderr_bytes=errors.total,
        )
        if self.on_end is not None:
            event, failed = attempt.delivery.event, process.returncode != 0
            self.on_end(attempt.handler.name, attempt.delivery.topic, event.hops, failed=failed)
        if printed.total or errors.total:
            self._log.debug(
                "command printed", **fields, stdout=printed.text(), stderr=errors.text()
            )

    def _failed(
        self,
        kind: FailureKind,
        what: str,
        errors: OutputTail | None = None,
        output: str = "",
        final: bool = False,
    ) -> Failed:
        stderr = errors.text().strip() if errors else ""
        text = f"{what}: {stderr}" if stderr else what
        error = keep_tail(text, self.limits.error_bytes_max)
        return Failed(error, kind=kind, final=final, output=output, quoted=stderr)


def command_line(settings: ShellSettings) -> list[str]:
    """Return the argument vector, which runs the command directly or through `/bin/sh`."""
    return ["/bin/sh", "-c", settings.command[0]] if settings.shell else list(settings.command)


def missing_program(handler: HandlerDefinition, available: Mapping[str, str]) -> str | None:
    """Describe a missing program or working directory of a shell handler, or return None.

    The check is best effort. `available` is the node's environment.
    """
    settings = handler.settings
    if not isinstance(settings, ShellSettings):
        return None
    folder = settings.working_dir
    if folder is not None and not os.path.isdir(folder):
        return f"working_dir {folder} is not a folder"
    program = command_line(settings)[0]
    path = available.get("PATH") if "PATH" in settings.env else BASE_ENVIRONMENT["PATH"]
    if shutil.which(os.path.join(folder or "", program) if "/" in program else program, path=path):
        return None
    searched = "" if "/" in program else f" in PATH={path}"
    return f"command {program} does not exist or is not executable{searched}"


def ulimit_prefix(settings: ShellSettings) -> list[str]:
    """Return the prefix that applies resource limits: a shell that runs `ulimit` and `exec`.

    The script contains only numbers, nothing from the event. Setting the limits between fork and
    exec instead would run Python in a fork of a threaded process, which can hang.
    """
    limits: list[str] = []
    if (seconds := settings.cpu_seconds_max) is not None:
        # The soft limit sends a recognizable signal, and the hard limit kills a second later.
        limits += [f"ulimit -S -t {seconds:d}", f"ulimit -H -t {seconds + 1:d}"]
    if (size := settings.memory_bytes_max) is not None:
        limits.append(f"ulimit -v {max(1, size // 1024):d}")  # in KiB
    if (count := settings.open_files_max) is not None:
        limits.append(f"ulimit -n {count:d}")
    if (size := settings.file_bytes_max) is not None:
        limits.append(f"ulimit -f {max(1, size // 512):d}")  # in blocks of 512 bytes
    if not limits:
        return []
    return ["/bin/sh", "-c", "; ".join(["set -e", *limits, 'exec "$@"']), "sh"]


def stdin_bytes(attempt: Attempt) -> bytes:
    """Return the command's input: one CloudEvent per line for each event of the batch."""
    lines = [
        exact_json.dumps(each.exact_cloud_event(attempt.cluster_id)) for each in attempt.deliveries
    ]
    return "".join(f"{line}\n" for line in lines).encode()


def environment(attempt: Attempt, available: Mapping[str, str]) -> dict[str, str]:
    """Return the command's environment: a fixed base, the allow list and the event's details.

    For a batch, the details are those of the newest event.
    """
    event = attempt.delivery.event
    fields = {
        HANDLER_VARIABLE: attempt.handler.name,
        "TREMULA_HOOK_TOPIC": attempt.delivery.topic,
        "TREMULA_HOOK_EVENT_ID": event_id(attempt.cluster_id, event.revision),
        "TREMULA_HOOK_REVISION": str(event.revision),
        ATTEMPT_VARIABLE: str(attempt.number),
        "TREMULA_HOOK_FENCING_TOKEN": str(attempt.token),
    }
    if event.key is not None and "\0" not in event.key:  # a NUL can only be passed on stdin
        fields["TREMULA_HOOK_KEY"] = event.key
    if attempt.delivery.triggered:
        fields["TREMULA_HOOK_TRIGGERED"] = "1"
    if attempt.handler.batch_max > 1:
        fields["TREMULA_HOOK_EVENTS"] = str(len(attempt.deliveries))
    if attempt.coalesced:
        fields["TREMULA_HOOK_COALESCED"] = str(attempt.coalesced)
    handler = attempt.handler
    cause = causes.Cause.of(attempt.cluster_id, handler.name, attempt.deliveries, handler.queue)
    fields |= cause.to_environment()
    if attempt.traceparent is not None:
        fields[tracing.VARIABLE] = attempt.traceparent
    settings = ShellSettings.of(attempt.handler.settings)
    if settings.keep_background:
        fields[KEEP_VARIABLE] = "1"
    listed = {name: available[name] for name in settings.env if name in available}
    return {**BASE_ENVIRONMENT, **listed, **fields}


class OutputTail:
    """The tail of a command's output. The rest is read and discarded."""

    def __init__(self, bytes_max: int, job_output: JobOutput | None = None) -> None:
        """`job_output` receives all output as it arrives."""
        self.total = 0
        self._bytes_max = bytes_max
        self._tail = b""
        self._job_output = job_output
        self._decoder = getincrementaldecoder("utf-8")("replace")
        self._progress = commands.ProgressParser()

    def add(self, data: bytes) -> None:
        if self._job_output is not None:
            text = self._decoder.decode(data)
            self._job_output(text, self._progress.feed(text))
        self.total += len(data)
        self._tail = (self._tail + data)[-self._bytes_max :] if self._bytes_max else b""

    def text(self) -> str:
        text = self._tail.decode(errors="replace")
        cut = self.total - len(self._tail)
        return f"({cut} bytes cut) {text}" if cut else text


def _joined(printed: OutputTail, errors: OutputTail) -> str:
    """Join stdout and stderr, with headings if both have content."""
    texts = [("stdout", printed.text().rstrip()), ("stderr", errors.text().rstrip())]
    nonempty = [(name, text) for name, text in texts if text]
    if len(nonempty) == 1:
        return nonempty[0][1]
    return "\n".join(f"--- {name}\n{text}" for name, text in nonempty)
