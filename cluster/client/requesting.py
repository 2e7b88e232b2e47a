"""What the parts of a client need of it: its publishing, its event store, groups, consumers."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import wraps
from random import Random
from typing import Any, Final, ParamSpec, TypedDict, TypeVar

import trio

from cluster.client.dispatcher import Dispatcher
from cluster.errors import Malformed, Timeout
from cluster.requests import REQUESTS
from pubsub import durations

P = ParamSpec("P")
T = TypeVar("T")


def telling(make: Callable[P, T]) -> Callable[P, T]:
    """The same function; what is wrong with its arguments is Malformed."""

    @wraps(make)
    def made(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return make(*args, **kwargs)
        except (TypeError, ValueError) as error:
            raise Malformed(str(error)) from None

    return made


in_ms = telling(durations.in_ms)


class Waiting(TypedDict, total=False):
    """How long a request may take, for another time than the client's own."""

    timeout: str | None  # like "5s"
    timeout_ms: int | None


WAIT_MS: Final = 10_000
WAIT_ROUND_MS: Final = 2_000  # of one request: a node that dies costs no more than that


def overriding(reason: str, name: str, args: Sequence[Any]) -> tuple[str, list[Any]]:
    """A request as it is made without asking the veto rules, if it is one that they may refuse."""
    if name == "member.add":
        return name, [*args, reason]
    row = REQUESTS.get(name)
    if row is None or not row.effect:
        return name, list(args)
    return "veto.override", [reason, name, list(args)]


class Requesting(ABC):
    """A client, as its parts see it."""

    dispatcher: Dispatcher
    random: Random
    nursery: trio.Nursery  # of the client's life: what works for a consumer runs there
    consumers: dict[Any, None]  # that have not left: the client lets them, before it closes

    @abstractmethod
    async def request(
        self,
        name: str,
        args: Sequence[Any] = (),
        *,
        timeout: str | None = None,
        timeout_ms: int | None = None,
        trace: list[Any] | None = None,
        identity: tuple[int, int] | None = None,
    ) -> Any:
        """Any request of docs/reference/protocol.md."""


async def wait_for(
    requesting: Requesting,
    name: str,
    args: Sequence[Any],
    is_over: Callable[[Any], bool],
    wait: Waiting,
) -> Any:
    """Ask a question that a node answers when something has happened, until it has; raises
    Timeout. The last argument of each request is its patience."""
    timeout_ms = in_ms("timeout", wait.get("timeout"), wait.get("timeout_ms")) or WAIT_MS
    deadline = trio.current_time() + timeout_ms / 1000
    while True:
        left_ms = int((deadline - trio.current_time()) * 1000)
        if left_ms <= 0:
            raise Timeout(timeout_ms)
        patience = [*args, min(left_ms, WAIT_ROUND_MS)]
        answer = await requesting.request(name, patience, timeout_ms=left_ms)
        if is_over(answer):
            return answer
