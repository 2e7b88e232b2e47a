"""Check that the cluster accepts a large job result, before the worker sends it.

A node may limit the size of requests. It would refuse a whole batch of outcomes for one such
result, and all of those jobs would run again. So `fit` takes the result out of its item, which is
[job id, fencing token, "ack", result].
"""

from typing import Final

from tremula.client.api.groups.delivery import Waiter
from tremula.client.api.groups.intake import IntakeOwner
from tremula.client.api.jobs.handle import TrioJob
from tremula.client.api.requesting import Requesting
from tremula.errors import LimitExceeded
from tremula.groups.cursor import Verdict
from tremula.groups.lease import QueuedVerdict
from tremula.limits.events import LARGE_RESULT_BYTES
from tremula.runtime.calls.outcomes import Failed

_ENVELOPE_BYTES: Final = 1024  # of a request, besides its result and effects


class LargeResults:
    """Checks the large results of one worker before they are sent."""

    def __init__(self, requesting: Requesting, worker: IntakeOwner) -> None:
        self.unchecked: dict[tuple[int, int], TrioJob] = {}  # by id and token
        self._requesting = requesting
        self._worker = worker

    def check(self, result: str | bytes, verdict: Verdict) -> None:
        """Raise LimitExceeded unless the cluster takes this result and its effects."""
        size = len(result.encode() if isinstance(result, str) else result)
        if size <= LARGE_RESULT_BYTES:
            return
        link = self._requesting.dispatcher.link
        request_bytes = verdict.size_bytes + _ENVELOPE_BYTES
        if link is not None and request_bytes > link.request_bytes_max:
            raise LimitExceeded("request_bytes_max", request_bytes, link.request_bytes_max)

    async def fit(self, queued: QueuedVerdict[Waiter]) -> QueuedVerdict[Waiter]:
        """Return an outcome that is about to be sent, without a result that would be refused."""
        (job_id, token, _, result), verdict, waiter = queued
        if verdict is None or (job_id, token) not in self.unchecked:
            return queued
        job = self.unchecked.pop((job_id, token))
        try:
            self.check(result, verdict)
        except LimitExceeded as error:
            outcome = job._without_result(error)
        else:
            return queued
        if isinstance(outcome, Failed):
            return [job_id, token, "dead", outcome.error], None, waiter
        if report := job.output.take_all():
            note = [job.queue, self._worker.member, job_id, token, *report]
            await self._worker.submit("job.note", note)
        return [job_id, token, "ack", None], verdict, waiter
