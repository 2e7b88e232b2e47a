"""Keep the `logging` records of a hook or a job with its attempt, and mark them as its own.

An attempt is one call of the function, and sets `CURRENT` to its context. `capture_logging` wraps
`Logger.callHandlers` for the whole process. During an attempt, the wrapper adds the job's id or the
hook's name to each record. It also passes the text to `context.job.report`, which adds it to the
attempt's own log.
"""

import logging
from collections.abc import Mapping
from contextvars import ContextVar
from functools import cache, partialmethod
from typing import Final

from tremula.runtime.api.context import HookContext, JobChannel, Log
from tremula.runtime.calls.context import JobContext

CURRENT: Final[ContextVar[HookContext | None]] = ContextVar("attempt", default=None)
log: Final = logging.getLogger("tremula.jobs")
# Django logs the start and the end of each task, which would cost a write for each.
_NOT_CAPTURED: Final = ("tremula.", "django.tasks.", "django_tasks.")
_FORMAT: Final = logging.Formatter("%(levelname)s %(name)s: %(message)s")


@cache
def capture_logging() -> None:
    """Start to capture records in this process. Unless logging is configured, enable INFO.

    A handler on the root logger would disable `basicConfig`, miss loggers that do not propagate,
    and add `job_id` too late for other handlers. A record factory would bypass filters.
    """
    call_handlers = logging.Logger.callHandlers

    def call_and_capture(logger: logging.Logger, record: logging.LogRecord) -> None:
        context = CURRENT.get()
        if context is None:
            return call_handlers(logger, record)
        is_captured = not f"{record.name}.".startswith(_NOT_CAPTURED)
        if isinstance(context, JobContext):
            record.__dict__.setdefault("job_id", context.id)
        else:
            record.__dict__.setdefault("hook", context.handler)
            record.__dict__.setdefault("revision", context.revision)
            if is_captured and not logger.hasHandlers():
                return _write_record(context.log, record)
        call_handlers(logger, record)  # first, because the handlers' filters may redact it
        if is_captured and context.job is not None:
            try:
                context.job.report(_format_record(record) + "\n", None)
            except Exception as error:  # like any handler, never fail the caller
                warn_of_lost_output(context, error)

    logging.Logger.callHandlers = call_and_capture  # type: ignore[method-assign,assignment]
    if not logging.root.handlers and logging.root.level == logging.WARNING:
        logging.root.setLevel(logging.INFO)


def warn_of_lost_output(job: object, error: Exception) -> None:
    """Report in the worker's log that the job's own log is incomplete."""
    log.warning("the log or progress of %r was not recorded: %s", job, error)


def _write_record(target: Log, record: logging.LogRecord) -> None:
    """Pass a record that no handler would get to a hook's own log."""
    levels = {
        logging.DEBUG: target.debug,
        logging.INFO: target.info,
        logging.WARNING: target.warning,
    }
    write = next((levels[each] for each in levels if record.levelno <= each), target.error)
    write(_format_record(record))


def _format_record(record: logging.LogRecord) -> str:
    try:
        return _FORMAT.format(record)
    except Exception as error:  # the arguments do not fit the message, or their `__str__` fails
        where = f"{record.filename}:{record.lineno}"
        return f"{record.levelname} {record.name}: cannot format the record of {where}: {error}"


def worker_log_handler() -> logging.Handler:
    """Return a handler for standard error that shows the job or the hook in each line."""
    handler = logging.StreamHandler()
    handler.addFilter(_add_subject)
    layout = "%(asctime)s %(levelname)s [%(tremula_subject)s] %(name)s: %(message)s"
    handler.setFormatter(logging.Formatter(layout))
    return handler


def _add_subject(record: logging.LogRecord) -> bool:
    fields = vars(record)
    if "hook" in fields and "revision" in fields:
        fields["tremula_subject"] = f"hook {fields['hook']} {fields['revision']}"
    else:
        fields["tremula_subject"] = f"job {fields.get('job_id', '-')}"
    return True


class WorkerLog:
    """`job.log` in a worker. It writes to the worker's log and, at any level, to the job's."""

    def __init__(self, job_id: int, channel: JobChannel | None) -> None:
        self._job_id = job_id
        self._channel = channel

    def _write(self, level: int, message: str, /, **fields: object) -> None:
        line = format_line(message, fields)
        log.log(level, "%s", line.rstrip(), extra={"job_id": self._job_id})
        if self._channel is not None:
            self._channel.report(line, None)

    debug = partialmethod(_write, logging.DEBUG)
    info = partialmethod(_write, logging.INFO)
    warning = partialmethod(_write, logging.WARNING)
    error = partialmethod(_write, logging.ERROR)


def format_line(message: str, fields: Mapping[str, object]) -> str:
    """Format a call of `job.log` for the job's log."""
    pairs = [f" {name}={value}" for name, value in fields.items() if name != "handler"]
    return f"{message}{''.join(pairs)}\n"
