"""The interface that the parts of a client share, and helpers for their requests.

`TrioClient` is assembled from mixins for jobs, locks, publishing and so on. Each derives from
`Requesting`, which declares `request` and the state that they have in common.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from random import Random
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, TypedDict

from tremula.client.connection.call import Done
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.drivers import Driver
from tremula.client.connection.environment import ConnectionSettings
from tremula.client.connection.renewer import Renewer
from tremula.errors import Timeout, TremulaError
from tremula.lazy_imports import trio
from tremula.limits.events import READ_ROWS_MAX
from tremula.protocol import raises_malformed as raises_malformed
from tremula.requests import REQUESTS, Request
from tremula.runtime.tasks import causes
from tremula.values import units as durations
from tremula.values.units import Duration, as_duration

if TYPE_CHECKING:
    from tremula.groups.barrier import Barrier


in_ms = raises_malformed(durations.in_ms)
delay_in_ms = raises_malformed(durations.delay_in_ms)


class TimeoutOptions(TypedDict, total=False):
    """A timeout that overrides the client's default.

    Methods that wait for a job or a handler have a default of their own, ten seconds.
    """

    timeout: Duration | None  # how long to wait for the result, such as "5s"


WAIT_MS: Final = 10_000
WAIT_ROUND_MS: Final = 2_000  # per request, which bounds the delay that a dead node causes
FIRST_POLL_MS_MIN: Final = 1_000  # time to connect and for one round trip


def with_veto_override(reason: str, name: str, args: Sequence[Any]) -> tuple[str, list[Any]]:
    """Rewrite a request to bypass veto rules, if they apply to it."""
    if name == "member.add":
        return name, [*args, reason]
    row = REQUESTS.get(name)
    if row is None or not row.is_overridable:
        return name, list(args)
    return "veto.override", [reason, name, list(args)]


class WorkerSupport(Protocol):
    """What `work` needs from the layers above: even a trio client runs blocking functions."""

    def WorkerClients(
        self, settings: ConnectionSettings | None, trio_client: Callable[[], object]
    ) -> Any:
        """Return the source of `job.client`, which the caller must close."""

    def real_clock(self) -> trio.abc.Clock:
        """Return a clock that keeps running when a test freezes time."""


class Requesting(ABC):
    """The base class of a client's parts."""

    driver: Driver
    dispatcher: Dispatcher
    random: Random
    nursery: trio.Nursery  # lives as long as the client, and runs the consumers' tasks
    consumers: dict[Any, None]  # open consumers, which the client closes before it closes itself
    hook_workers: dict[Any, None]  # running ones, which it closes with the consumers
    renewer: Renewer
    open_leases: dict[Any, None]  # which the client also closes before it closes itself
    _barrier: Barrier | None = None  # of a hook's client
    settings: ConnectionSettings | None = None  # of a client with `open_another`
    open_another: Callable[[], AbstractAsyncContextManager[Requesting]] | None = None
    """Opens a client with the same settings, in any thread. None on a simulated network."""
    _load_worker_support: ClassVar[staticmethod[[], WorkerSupport]]  # set by tremula.client

    async def _request_all(self, name: str, arguments: list[list[Any]]) -> list[Any]:
        """Send one read of keys per list of arguments, concurrently. Keep their order."""
        if not arguments:
            return []
        causes.note_key_read(None)
        if self._barrier is not None:
            await self._barrier.wait(self.driver.request)
        results = await self.driver.request_all(
            [(name, args, None, None, None) for args in arguments]
        )
        for result in results:
            if isinstance(result, TremulaError):
                raise result
        return results

    @abstractmethod
    async def request(
        self,
        name: str,
        args: Sequence[Any] = (),
        *,
        timeout: Duration | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> Any:
        """Send any request of docs/reference/protocol.md."""

    def request_nowait(self, name: str, args: list[Any], done: Done) -> None:
        """Start a request, and call `done(result or TremulaError)` exactly once."""
        self.dispatcher.start(name, args, done)


async def wait_for(
    requesting: Requesting,
    name: str,
    args: Sequence[Any],
    is_finished: Callable[[Any], bool],
    wait: TimeoutOptions,
) -> Any:
    """Repeat a long-polling request until `is_finished` accepts the response. Raises Timeout.

    The poll duration is appended as the last argument of each request. However short the timeout,
    it finds a result that already exists.
    """
    if unknown := wait.keys() - TimeoutOptions.__optional_keys__:
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    given = in_ms("timeout", wait.get("timeout"))
    left_ms = timeout_ms = WAIT_MS if given is None else given
    deadline = requesting.dispatcher.now() + timeout_ms / 1000
    request_ms = max(left_ms, FIRST_POLL_MS_MIN) if left_ms else None
    while True:
        poll_args = [*args, min(left_ms, WAIT_ROUND_MS) or 1]  # 0 would mean the default
        try:
            response = await requesting.request(name, poll_args, timeout=as_duration(request_ms))
        except Timeout:
            raise Timeout(timeout_ms) from None  # report the whole wait, not its last request
        if is_finished(response):
            return response
        request_ms = left_ms = int((deadline - requesting.dispatcher.now()) * 1000)
        if left_ms <= 0:
            raise Timeout(timeout_ms)


async def join_pages(
    request: Callable[[str, list[Any]], Awaitable[Any]],
    name: str,
    after: str | None = None,
    limit: int | None = None,
    **filters: object,
) -> list[dict[str, Any]]:
    """Return the first `limit` rows after a name, by default all. `request` sends one request."""
    row = REQUESTS[name]
    found: list[dict[str, Any]] = []
    while not limit or len(found) < limit:
        size = min(limit - len(found), READ_ROWS_MAX) if limit else READ_ROWS_MAX
        given = {**filters, "after": after or "", "limit": size}
        page = await request(name, _page_arguments(row, given))
        found += page
        if not page or (len(page) != size and not row.ends_pages_early):
            break
        after = page[-1][row.paged_by]
    return found[: limit or None]


def _page_arguments(row: Request, given: dict[str, object]) -> list[Any]:
    values = [given.get(name) for name in row.argument_names]
    while values and values[-1] is None:
        values.pop()
    return values
