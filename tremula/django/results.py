"""Build Django's `TaskResult` from a job.

The job's name is the task's import path, and its payload is a JSON object with the arguments. Every
field is optional, so that a schedule or a program in another language can submit a task.
"""

import json
import re
from datetime import UTC, datetime
from traceback import format_exception
from typing import Any, Final

from django.conf import settings

from tremula.django.framework import base
from tremula.django.options import options_of, with_options
from tremula.jobs.options import as_json
from tremula.jobs.states import dropped_result_note
from tremula.limits.events import ERROR_BYTES_MAX, NAME_BYTES_MAX
from tremula.values import typed_json
from tremula.values.encoding import shorten

UNKNOWN_WORKER: Final = "unknown"  # a worker's id is stored with the outcome of its attempt
_STATUSES: Final = {
    "running": "RUNNING",
    "completed": "SUCCESSFUL",
    "dead": "FAILED",
    "cancelled": "FAILED",
}
_TIME_LIMITS: Final = ("Expired:", "DeadlineExceeded:")  # reasons for a cancellation, not attempts
_FAILURE: Final = re.compile(r"(?P<type>\S+): [^\n]*\nWorker: (?P<worker>\S+)\n")
# A stored error names the module that our exception had at the time, and Django imports it.
_MOVED_MODULES: Final = {
    "tremula.handlers.exceptions": "tremula.runtime.api.exceptions",
    "tremula.client.indexes": "tremula.records.indexes",
    "tremula.client.api.records.indexes": "tremula.records.indexes",
}


def new_result(task: Any, payload: dict[str, Any]) -> Any:
    """Return the result of a task that has not started."""
    return base.TaskResult(
        task=task,
        id=payload["id"],
        backend=task.backend,
        args=payload.get("args", []),
        kwargs=payload.get("kwargs", {}),
        status=base.TaskResultStatus.READY,
        enqueued_at=_moment(payload.get("enqueued_ms")),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        errors=[],
        worker_ids=[],
    )


def decode_payload(data: bytes) -> dict[str, Any]:
    """Raises TypeError or ValueError."""
    payload = json.loads(data or "null") or {}
    if not isinstance(payload, dict):
        raise TypeError('expected a payload like {"args": [...], "kwargs": {...}}')
    return payload


def initial_result(
    task: Any, backend: str, queue: str, job_id: int, payload: dict[str, Any]
) -> Any:
    """Return the result of a job as it was before the first attempt."""
    run_after = payload.get("run_after")
    changes = {
        "backend": backend,
        "queue_name": queue,
        "priority": payload.get("priority", 0),
        "run_after": run_after and datetime.fromisoformat(run_after),
    }
    if any(getattr(task, field) != value for field, value in changes.items()):
        task = task.using(**changes)  # slow, because it validates the task again
    if "max_attempts" in payload and payload["max_attempts"] != options_of(task).get(
        "max_attempts"
    ):
        task = with_options(task, max_attempts=payload["max_attempts"])
    return new_result(task, {"id": f"{queue}:{job_id}", **payload})


def encode_value(returned: object) -> Any:
    """Convert a return value as Django does, or else as for a job. Raises if neither can."""
    try:
        value = base.normalize_json(returned)
    except TypeError:
        value = typed_json.encode_as(returned, Any)
    as_json(value)  # Django lets NaN pass
    return value


def update(result: Any, status: str, **fields: object) -> None:
    """Change a result in place, as Django's own backends do."""
    for name, value in {"status": base.TaskResultStatus[status], **fields}.items():
        object.__setattr__(result, name, value)


def set_id(result: Any, result_id: str) -> None:
    object.__setattr__(result, "id", result_id)


def add_attempts(result: Any, job: dict[str, Any]) -> None:
    """Update a new result with the details of its job."""
    starts = []
    error = ""
    for failure in job["failures"]:
        error = failure["error"]
        worker = add_error(result, error)
        if not error.startswith(_TIME_LIMITS):
            result.worker_ids.append(worker)
            starts.append(_moment(failure["started_ms"]))
    outcome = job["result"] if isinstance(job["result"], dict) else {"value": job["result"]}
    if job["state"] in ("running", "completed"):
        result.worker_ids.append(outcome.get("worker", UNKNOWN_WORKER))
        starts.append(_moment(job["started_ms"]))
    elif job["state"] == "cancelled" and not error.startswith(_TIME_LIMITS):
        add_error(result, "the job was cancelled")
    has_no_result = job["state"] == "completed" and job["result"] is None
    if has_no_result and (note := dropped_result_note(job["log"] or "")):
        add_error(result, note)
    # A job keeps only its most recent failures.
    result.worker_ids[:0] = [UNKNOWN_WORKER] * (job["attempt"] - len(result.worker_ids))
    update(
        result,
        _STATUSES.get(job["state"], "READY"),
        enqueued_at=result.enqueued_at or _moment(job["submitted_ms"]),
        started_at=starts[0] if starts else None,
        last_attempted_at=starts[-1] if starts else None,
        finished_at=_moment(job["ended_ms"]),
        _return_value=outcome.get("value"),
    )


def format_failure(error: BaseException, worker: str) -> str:
    """Format an exception as a job's error: a summary, the worker, and the end of the traceback."""
    summary = shorten(str(error).partition("\n")[0], NAME_BYTES_MAX)
    head = f"{type(error).__module__}.{type(error).__qualname__}: {summary}\nWorker: {worker}\n"
    traceback = "".join(format_exception(error)).encode(errors="replace")
    return head + traceback[len(head.encode()) - ERROR_BYTES_MAX :].decode(errors="ignore")


def add_error(result: Any, text: str) -> str:
    """Append a job's error to a result, and return the id of the worker that reported it."""
    path, worker = "tremula.JobFailed", UNKNOWN_WORKER  # as for a timeout or a lost worker
    if found := _FAILURE.match(text):
        path, worker, text = found["type"], found["worker"], text[found.end() :]
        module, dot, name = path.rpartition(".")
        path = _MOVED_MODULES.get(module, module) + dot + name
    result.errors.append(base.TaskError(exception_class_path=path, traceback=text))
    return worker


def _moment(ms: int | None) -> datetime | None:
    zone = UTC if settings.USE_TZ else None
    return None if ms is None else datetime.fromtimestamp(ms / 1000, zone)
