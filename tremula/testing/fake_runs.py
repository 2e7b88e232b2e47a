"""The signals of a `FakeCluster`. A run is one of its jobs, which never takes a signal."""

from dataclasses import dataclass
from typing import Any

import msgpack

from tremula.errors import Rejected
from tremula.events.publisher import job_content
from tremula.limits.workflows import SIGNAL_BYTES_MAX
from tremula.testing.fake_jobs import FakeJobs, SubmittedJob
from tremula.testing.fake_log import FakeLog, unsupported


@dataclass(frozen=True, kw_only=True)
class SentSignal:
    """A signal that a run in a `FakeCluster` has accepted."""

    workflow: str  # the workflow's name
    run_id: str  # the id of the run
    name: str  # the signal's name
    payload: bytes  # as it was sent; see `content`
    content_type: str | None  # the media type of the payload

    def content(self) -> Any:
        """Return the decoded value."""
        return job_content(self.payload, self.content_type)


class FakeRuns:
    """The public methods are requests, with the protocol's arguments and results."""

    def __init__(self, log: FakeLog, jobs: FakeJobs) -> None:
        self.signals: dict[int, SentSignal] = log.new_table()  # by position
        self._jobs = jobs

    def signal(
        self,
        queue: str,
        name: str,
        payload: bytes,
        content_type: str | None,
        headers: dict[str, str] | None,
        run: int | str,
        optional: bool | None = None,
    ) -> int:
        if len(msgpack.packb((name, (payload, content_type, headers)))) > SIGNAL_BYTES_MAX:
            raise Rejected("malformed", f"a signal has at most {SIGNAL_BYTES_MAX} bytes")
        try:
            job = self._find_unfinished(queue, run)
        except Rejected:
            if optional:
                return 0
            raise
        self.signals[len(self.signals)] = SentSignal(
            workflow=job.name,
            run_id=job.run_id,
            name=name,
            payload=payload,
            content_type=content_type,
        )
        return job.id

    def show(self, queue: str, run: int | str, *page: object) -> dict[str, int]:
        """Serve `find_run`, which alone names a run by its key."""
        if not isinstance(run, str):
            raise unsupported("the timeline or the status of a run")
        return {"id": self._find(queue, run).id}

    def _find_unfinished(self, queue: str, run: int | str) -> SubmittedJob:
        job = self._find(queue, run)
        if job.state in ("completed", "cancelled"):
            raise Rejected("run_ended", f"run {run} is {job.state}")
        return job

    def _find(self, queue: str, run: int | str) -> SubmittedJob:
        for job in reversed(self._jobs.by_id.values()):
            key = job.options.get("unique_key") or f"{job.name}/{job.run_id}"
            if job.queue == queue and run in (job.id, key):
                return job
        raise Rejected("unknown_job", f'queue "{queue}" has no run {run}')
