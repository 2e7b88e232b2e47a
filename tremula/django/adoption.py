"""Move stored tasks to their backend's queue from one that it used before."""

from collections.abc import Iterator
from typing import Any

from tremula.client.api.jobs.handle import log
from tremula.django.backend import TremulaBackend
from tremula.django.loading import load_task
from tremula.django.results import decode_payload
from tremula.errors import Rejected, TremulaError


def adopt_tasks(backend: TremulaBackend, queue: str, *, unprefixed: bool) -> None:
    """Collect the tasks of one of Django's queues. Unprefixed ones may be another project's."""
    target, *sources = backend.job_queues(queue, unprefixed=unprefixed)
    for source in sources:
        try:
            for job_id in _unfinished(backend.client, source):
                if _is_own(backend, source, job_id):
                    move_task(backend.client, source, job_id, target)
        except TremulaError as error:
            if error.code != "unknown_queue":
                log.warning("cannot move earlier tasks from %s to %s: %s", source, target, error)


def move_task(client: Any, source: str, job_id: int, target: str) -> bool:
    """Move a job unless it is running. This needs the grant `jobs.manage` for both queues."""
    client.request("queue.define", [target, {}])
    is_moved = bool(client.request("job.move", [source, [job_id], target]))
    if is_moved:
        log.info("moved job %d from the queue %s to %s", job_id, source, target)
    return is_moved


def _unfinished(client: Any, queue: str) -> Iterator[int]:
    for state in ("scheduled", "ready", "dead"):
        after = None
        while ids := client.request("job.find", [queue, {"state": state}, after]):
            yield from ids
            after = ids[-1]


def _is_own(backend: TremulaBackend, queue: str, job_id: int) -> bool:
    try:
        job = backend.client.job(queue, job_id).info()
        if decode_payload(job["payload"]).get("backend") != backend.alias:
            return False
        load_task(job["name"])
    except Rejected, ImportError, TypeError, ValueError:  # it is gone, or not a task of ours
        return False
    return True
