"""`cluster job work`: a worker that runs a command for each job.

The command reads the payload from standard input. Its standard output is the result, and its
standard error is the log of the attempt. A log line that starts with a percentage, such as `50%`,
reports progress.
"""

import os
import signal
from codecs import getincrementaldecoder
from functools import partial
from typing import Annotated, cast

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.framework.session import Cli
from cluster.cli.processes.kept_command import KeptCommand, find_program
from cluster.features.tracing.export import exporting
from hooks.jobs import commands
from tremula.client.api.jobs.handle import TrioJob
from tremula.client.api.jobs.options import Functions
from tremula.client.api.jobs.work.attempt import MARGIN_S, ClaimedAttempt
from tremula.errors import Rejected
from tremula.jobs.definition import JobDispatcher
from tremula.limits.events import JOB_LOG_BYTES_MAX, RESULT_BYTES_MAX
from tremula.runtime.api.exceptions import Snooze
from tremula.runtime.calls.context import JobContext
from tremula.runtime.calls.outcomes import Failed
from tremula.runtime.calls.tracebacks import error_text
from tremula.runtime.processes.process_tree import GRACE_S, describe_status
from tremula.runtime.tasks import tracing
from tremula.values import exact_json
from tremula.values.units import as_duration


async def _work(
    cli: Cli,
    queue: Annotated[str, typer.Argument(help="Queue name.")],
    command: Annotated[list[str], typer.Argument(help="The command and its arguments, after --.")],
    concurrency: Annotated[
        int, typer.Option("--concurrency", min=1, max=1000, help="Number of jobs to run at once.")
    ] = 1,
    worker: Annotated[str | None, typer.Option("--worker", help="Name of this worker.")] = None,
    grace: Annotated[
        str,
        typer.Option(
            "--grace", help="Time that running commands get to finish when the worker stops."
        ),
    ] = "5s",
) -> None:
    """Run a command for each job in a queue, until Ctrl-C or SIGTERM.

    The command reads the payload from standard input, and its standard output becomes the result.
    """
    try:
        find_program(command[0])
    except Failure as failure:  # A worker's exit status is its own, not a command's.
        raise Failure(failure.message, hint=failure.hint, code=Exit.USAGE) from None
    async with cli.client() as client:
        try:
            if (await client.queue(queue).info())["paused"]:
                cli.out.note(f"{queue} is paused: `cluster queue resume {queue}` resumes it")
        except Rejected as error:  # this worker creates the queue
            if error.code != "unknown_queue":
                raise
        cli.out.note(f"waiting for jobs in {queue}")
        # Each command is a process, so `async_concurrency` must not apply.
        run = JobDispatcher(partial(_run, cli, command), policies={})
        with exporting(os.environ, {"tremula.process": "worker"}, cli.out.note):
            functions = cast(Functions, run)  # only our own workers pass a dispatcher
            await client.work(queue, functions, concurrency=concurrency, worker=worker, grace=grace)


async def _run(cli: Cli, command: list[str], context: JobContext) -> object:
    """Run one attempt and return the command's output."""
    job = cast(ClaimedAttempt, context.job).job  # the command follows its lease
    variables = {
        "QUEUE": job.queue, "ID": str(job.id), "NAME": job.name, "ATTEMPT": str(job.attempt),
        "KEY": job.key or "",
    }  # fmt: skip
    environment = {f"TREMULA_JOB_{name}": value for name, value in variables.items()}
    if job.traceparent is not None:
        environment[tracing.VARIABLE] = job.traceparent
    running = _RunningCommand(KeptCommand(command, environment), job)
    status = await running.run()
    cli.out.print_result(
        f"{job.id} {job.name}: {'done' if status == 0 else describe_status(status)}",
        {"id": job.id, "name": job.name, "attempt": job.attempt, "status": status},
    )
    if status == commands.POSTPONE_EXIT_CODE:
        raise Snooze(delay=as_duration(commands.delay_ms(running.last_line)))
    if status != 0:
        why = f": {running.last_line}" if running.last_line else ""
        return Failed(error_text(describe_status(status) + why))
    if running.printed_bytes > RESULT_BYTES_MAX:
        reason = (
            f"the command printed {running.printed_bytes} bytes, the limit is {RESULT_BYTES_MAX}"
        )
        return job._without_result(reason)
    return _parse_output(bytes(running.result))


class _RunningCommand:
    """A running command and its output."""

    def __init__(self, command: KeptCommand, job: TrioJob) -> None:
        self.result = bytearray()
        self.printed_bytes = 0
        self._log_tail = ""
        self._log_decoder = getincrementaldecoder("utf-8")("replace")
        self._progress = commands.ProgressParser()
        self._command = command
        self._job = job

    @property
    def last_line(self) -> str:
        """The last line of the log."""
        return self._log_tail.strip().rpartition("\n")[2].strip()

    async def run(self) -> int:
        """Run the command and return its exit status. If cancelled, stop it gracefully."""
        command, job = self._command, self._job
        margin_s = min(MARGIN_S, max(0, job.until - trio.current_time()) / 8)
        command.renew(job.until, margin_s)
        await command.start()
        async with (
            command.communicate(job.data, self._add_result, self._add_log),
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(command.follow_lease, lambda: job.until, margin_s)
            nursery.start_soon(self._stop_when_cancelled)
            try:
                await command.finish()
            finally:
                with trio.CancelScope(shield=True):
                    await self._stop()
            nursery.cancel_scope.cancel()
        # A command that exits with 0 at SIGTERM has not done its job.
        return -signal.SIGTERM if command.is_expired else await command.wait()

    def _add_result(self, data: bytes) -> None:
        self.printed_bytes += len(data)
        self.result += data[: RESULT_BYTES_MAX - len(self.result)]

    def _add_log(self, data: bytes) -> None:
        text = self._log_decoder.decode(data)
        self._log_tail = (self._log_tail + text)[-JOB_LOG_BYTES_MAX:]
        self._job.output.add(text, self._progress.feed(text))

    async def _stop_when_cancelled(self) -> None:
        await self._job.cancelling.wait()
        await self._stop()

    async def _stop(self) -> None:
        lease_left_s = self._job.until - trio.current_time()
        await self._command.stop(max(0.1, min(GRACE_S, lease_left_s)))


def _parse_output(printed: bytes) -> object:
    """Parse output as JSON, or else as text without its final newline, or else keep the bytes."""
    if not printed.strip():
        return None
    try:
        return exact_json.loads(printed.decode())
    except UnicodeDecodeError:
        return printed
    except ValueError, RecursionError:
        return printed.decode().removesuffix("\n")


COMMANDS = {
    "job work": _work,
}
