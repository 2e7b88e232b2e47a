"""A proxy for a leased `TrioJob`, for code outside the trio thread that holds the job.

`SharedMethod` and `SharedAttribute` forward to that object; see proxy.py. `portal` is anything that
can run a coroutine in that thread.
"""

from types import TracebackType
from typing import Any, Self

from tremula.client.api.groups.delivery import Delivery
from tremula.client.api.jobs.handle import TrioJob
from tremula.client.facades.proxy import (
    BlockingForm,
    PortalCalls,
    Proxy,
    SharedAttribute,
    SharedMethod,
    wait_for_result,
)
from tremula.runtime.api.context import Log


class JobFacade(Proxy[TrioJob]):
    """A job leased to this worker; see `TrioJob`."""

    complete = SharedMethod(TrioJob.complete)
    fail = SharedMethod(TrioJob.fail)
    snooze = SharedMethod(TrioJob.snooze)
    give_up = SharedMethod(TrioJob.give_up)
    progress = SharedMethod(TrioJob.progress)
    request = SharedMethod(TrioJob.request)
    id = SharedAttribute[int]()
    """The job ID, for `client.job(queue, id)`."""
    queue = SharedAttribute[str]()
    """The name of its queue."""
    name = SharedAttribute[str]()
    """The job name."""
    attempt = SharedAttribute[int]()
    """The attempt number, starting at 1."""
    fencing_token = SharedAttribute[int]()
    """A number that is higher than that of any earlier attempt in this queue."""
    idempotency_key = SharedAttribute[str]()
    """A string that is the same for all attempts, for deduplication in other systems."""
    log = SharedAttribute[Log]()
    """Writes to the worker's log."""
    key = SharedAttribute[str | None]()
    """Its ordering key."""
    headers = SharedAttribute[dict[str, str]]()
    """The headers given at submission."""
    traceparent = SharedAttribute[str | None]()
    """The W3C trace context for the work that this attempt causes."""
    data = SharedAttribute[bytes]()
    """The payload as it was sent."""
    content_type = SharedAttribute[str | None]()
    """The content type of the payload."""
    delivery = SharedAttribute[Delivery]()
    """The underlying delivery."""
    cancelled = SharedAttribute[bool]()
    """Whether to stop: the job was cancelled, or another worker may have it by now."""

    def __init__(self, lifetime: object, portal: PortalCalls, target: TrioJob) -> None:
        self._lifetime = lifetime  # keeps the client open
        self._portal = portal
        self._target = target

    def _resolve(self) -> tuple[PortalCalls, TrioJob]:
        return self._portal, self._target

    def __repr__(self) -> str:
        return repr(self._target)

    def content(self) -> Any:
        """Return the submitted data, decoded as by `HookContext.content`."""
        return self._target.content()


class BlockingJob(JobFacade, BlockingForm):
    """A job leased to this worker; see `TrioJob`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        return wait_for_result(self._begin(TrioJob.__aexit__, kind, error, traceback))
