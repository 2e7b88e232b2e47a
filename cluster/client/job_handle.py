"""A job in the hands of a worker, and what the worker may say of it.

    async for job in client.jobs("mail"):
        async with job:  # done at its end; an exception fails this attempt and no other job
            await send(job.payload())

Each job gets one last word: `complete`, `fail`, `snooze` or `give_up`. They return when the cluster
has it.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from traceback import TracebackException
from types import TracebackType
from typing import Any, Final, Protocol

import trio

from cluster.client.delivery import Delivery, Effect, Waiter, verdict_of
from cluster.client.requesting import in_ms, telling
from cluster.errors import Fenced, LimitExceeded, Malformed
from hooks.jobs.options import JSON, as_json
from pubsub.consumer_groups.cursor import Verdict
from pubsub.encoding import shorten
from pubsub.jobs.options import OF_JOBS
from pubsub.limits import ERROR_BYTES_MAX, REDELIVERY_DELAY_MS_MAX, RESULT_BYTES_MAX

log: Final = logging.getLogger("tremula.jobs")
POLICY_PREFIX: Final = "job-"
"""Of headers that say what the submission asked of the worker."""
ATTEMPT_HEADER: Final = POLICY_PREFIX + "timeout_ms"
LEFT: Final = "its worker went on without a word about it"


class JobHolder(Protocol):
    """Who handed the job out."""

    queue: str

    def say(
        self, job: Job, word: str, argument: object, verdict: Verdict | None, waiter: Waiter | None
    ) -> None:
        """The last word about a job; raises Fenced."""

    def until(self, job: Job) -> float:
        """So long is it the worker's at least, on the client's clock."""

    async def note(self, job: Job, progress: int | None, text: str) -> bool:
        """Tell how far it is; whether it goes on."""


class Job:
    """A job that this worker has; see the module."""

    __slots__ = (
        "_delivery", "_holder", "_origin", "_payload", "cancelling", "key", "queue", "started_at",
    )  # fmt: skip

    def __init__(
        self, delivery: Delivery, holder: JobHolder, cancelling: trio.Event, origin: object = None
    ) -> None:
        """`origin` lives as long as somebody has a job of it."""
        self.queue = holder.queue
        self.key = delivery.event.key  # its ordering key
        self.cancelling = cancelling  # set when somebody cancelled it
        self._origin = origin
        self.started_at = trio.current_time()
        self._delivery = delivery
        self._holder = holder
        self._payload = delivery.event.payload

    def __repr__(self) -> str:
        return f"Job({self.queue!r}, {self.id}, {self.name!r}, attempt={self.attempt})"

    @property
    def id(self) -> int:
        """By which `client.job(queue, id)` finds it."""
        return self._delivery.revision

    @property
    def name(self) -> str:
        """What is to be done."""
        return self._delivery.event.topic

    @property
    def attempt(self) -> int:
        """1 for the first one."""
        return self._delivery.attempt

    @property
    def headers(self) -> dict[str, str]:
        """Those of its submission."""
        given = self._delivery.event.headers or {}
        return {n: value for n, value in given.items() if not n.startswith(POLICY_PREFIX)}

    @property
    def content_type(self) -> str | None:
        """Of the payload."""
        return self._delivery.event.content_type

    @property
    def timeout_ms(self) -> int | None:
        """So long may this attempt take."""
        given = (self._delivery.event.headers or {}).get(ATTEMPT_HEADER, "")
        # A submitter can set this header directly, without the checks of the option.
        is_valid = given.isdecimal() and OF_JOBS["timeout_ms"].is_valid(int(given))
        return int(given) if is_valid else None

    @property
    def data(self) -> bytes:
        """The payload as it was sent."""
        return bytes(self._payload)

    @property
    def delivery(self) -> Delivery:
        """How it came."""
        return self._delivery

    @property
    def is_settled(self) -> bool:
        """Whether its last word was said."""
        return self._delivery.is_settled

    @property
    def cancelled(self) -> bool:
        """Whether to stop: somebody cancelled it, or another worker may have it by now."""
        return self.cancelling.is_set() or not self._delivery.is_valid

    @property
    def until(self) -> float:
        """So long is it this worker's at least, on trio's clock."""
        return self._holder.until(self)

    def payload(self) -> Any:
        """The payload: a value if it was stored as JSON, else bytes."""
        return json.loads(self._payload) if self.content_type == JSON else self.data

    async def complete(self, result: object = None, effects: Iterable[Effect] = ()) -> None:
        """It is done. `effects` (writes, events, further jobs) are applied with that, all or none,
        exactly once.

        The result, a value or bytes, is there for whoever waits. Raises Fenced if another worker
        has the job, and Rejected if the effects were refused: then none was applied, and the job is
        dead with the reason.
        """
        await self._answer("ack", *_end(result, effects))

    def complete_nowait(self, result: object = None, effects: Iterable[Effect] = ()) -> None:
        """The same without waiting: what was refused, the job's dead letter tells."""
        self._holder.say(self, "ack", *_end(result, effects), None)

    async def fail(
        self,
        error: str | BaseException,
        retry_in: str | None = None,
        *,
        retry_in_ms: int | None = None,
    ) -> None:
        """This attempt failed. The next one comes after the queue's pause or this one; after the
        last one the job is dead."""
        delay_ms = _delay_ms("retry_in", retry_in, retry_in_ms)
        await self._answer("nack", [delay_ms, error_text(error)])

    async def snooze(self, delay: str | None = None, *, delay_ms: int | None = None) -> None:
        """Not yet: it comes again after a time like "10m", and this attempt does not count."""
        await self._answer("later", _delay_ms("delay", delay, delay_ms) or 0)

    async def give_up(self, error: str | BaseException) -> None:
        """It will never succeed: it is dead at once."""
        text = error_text(error)
        await self._answer("dead", text, Verdict(error=text))

    async def progress(self, percent: int | None = None, text: str = "") -> bool:
        """Tell how far it is, and add a line to its log. False: it was cancelled."""
        if percent is not None and not (isinstance(percent, int) and 0 <= percent <= 100):
            raise Malformed(f"percent: from 0 to 100, got {percent!r}")
        goes_on = await self._holder.note(self, percent, f"{text}\n" if text else "")
        if not goes_on:
            self.cancelling.set()
        return goes_on

    async def __aenter__(self) -> Job:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        is_own = self.end_nowait(error)
        if is_own:
            log.error("%r failed", self, exc_info=error)
        return is_own

    def end_nowait(self, error: BaseException | None = None, *, is_done: bool = True) -> bool:
        """Say what follows from how its work ended, unless something was said; whether that error
        is dealt with: it belongs to this job, and the worker goes on. What stops the worker itself
        gives the job back, and the attempt does not count."""
        is_own = isinstance(error, Exception)
        if not self.is_settled:
            try:
                if error is None and is_done:
                    self._holder.say(self, "ack", None, None, None)
                elif error is None or is_own:
                    text = LEFT if error is None else error_text(error)
                    self._holder.say(self, "nack", [None, text], None, None)
                else:
                    self._holder.say(self, "later", 0, None, None)
            except Fenced:
                log.warning("%r was lost: another worker has it", self)
        return is_own

    async def _answer(self, word: str, argument: object, verdict: Verdict | None = None) -> None:
        waiter = Waiter()
        self._holder.say(self, word, argument, verdict, waiter)
        await waiter.wait()


def error_text(error: str | BaseException) -> str:
    """What is kept of an error: of an exception its type, its message, and the last lines of its
    traceback."""
    if isinstance(error, BaseException):
        told = TracebackException.from_exception(error)
        summary = "".join(told.format_exception_only()).strip()
        lines = "".join(told.stack.format()[-3:]).rstrip()
        error = f"{summary}\n{lines}" if lines else summary
    if not isinstance(error, str):
        raise Malformed(f"the error is a text or an exception, got {error!r}")
    return shorten(error, ERROR_BYTES_MAX)


def _end(result: object, effects: Iterable[Effect]) -> tuple[str | bytes | None, Verdict | None]:
    """What goes with a completion; what cannot travel is told before anything is said."""
    verdict, kept = verdict_of(effects), _result(result)
    size = 0 if kept is None else len(kept.encode() if isinstance(kept, str) else kept)
    if size > RESULT_BYTES_MAX:
        raise LimitExceeded("result_bytes_max", size, RESULT_BYTES_MAX)
    if size:
        verdict = verdict or Verdict()
        verdict = verdict._replace(size_bytes=verdict.size_bytes + size)
    return kept, verdict


def _result(value: object) -> str | bytes | None:
    """As the cluster keeps it: JSON as text, and bytes as they are."""
    if value is None or isinstance(value, bytes):
        return value
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    return telling(as_json)(value)


def _delay_ms(name: str, delay: str | None, delay_ms: int | None) -> int | None:
    found = in_ms(name, delay, delay_ms)
    if found is not None and not (isinstance(found, int) and 0 <= found <= REDELIVERY_DELAY_MS_MAX):
        raise Malformed(f"{name}: up to {REDELIVERY_DELAY_MS_MAX} ms, got {found!r}")
    return found
