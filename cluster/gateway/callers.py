"""Who asks: a client of the cluster for each token.

The gateway has no rights of its own. Each request reaches the nodes on a connection that was opened
with the token of whoever sent it, and the nodes decide. A token is tried before it gets a client to
keep, so one that is wrong is answered soon and takes nobody's place.

May not: tell a token to anybody but the nodes.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final

from starlette.requests import HTTPConnection

from cluster.client.asyncio import AsyncioClient
from cluster.errors import (
    Forbidden,
    LimitExceeded,
    Malformed,
    Overloaded,
    TremulaError,
    Unauthorized,
)
from cluster.gateway.fetching import Fetching
from cluster.gateway.headers import header

NOBODY: Final = ""
"""The token of whoever sent none."""
TOKEN_CHARACTERS_MAX: Final = 8 * 1024
"""Proxies pass no longer headers on."""
SUBPROTOCOL: Final = "tremula"
_BEARER: Final = "bearer."
"""A page cannot give a WebSocket headers, but subprotocols: `["tremula", "bearer.TOKEN"]`."""
TRIAL_MS: Final = 5_000
TRIALS_MAX: Final = 32
"""Tokens that are tried at a time."""
TIDY_S: Final = 30.0
REFUSED_S: Final = 1.0
"""So long is remembered who was refused: pages ask many things at a time."""
_UNKNOWN: Final = "the token is wrong, has expired or was revoked"


class Caller:
    """The client of whoever has one token."""

    def __init__(self, token: str, client: AsyncioClient) -> None:
        self.token = token
        self.client = client
        self.fetching = Fetching(client)
        self.users = 0  # requests and streams under way
        self.is_over = False  # nobody else gets it
        self.was_used = True  # since somebody looked

    async def check(self, name: str, *arguments: Any) -> Any:
        """Make a request before a stream starts, and raise a refusal of the caller or the request.

        Return None if no node can respond now, because a stream waits for one.
        """
        try:
            return await self.client.request(name, arguments, timeout_ms=TRIAL_MS)
        except (Unauthorized, Forbidden, Malformed, LimitExceeded):
            raise
        except TremulaError:
            return None


class Visit:
    """One request or stream of a caller, as an `async with`; raises Unauthorized if the nodes do
    not know the token."""

    __slots__ = ("_caller", "_callers", "_key", "_refused", "_token")

    def __init__(self, callers: Callers, token: str, refused: Callable[[], None] | None) -> None:
        self._callers = callers
        self._token = token
        self._refused = refused
        self._key = _key(token)

    async def __aenter__(self) -> Caller:
        try:
            caller = self._callers.find(self._key) or await self._callers.admit(
                self._key, self._token
            )
        except Unauthorized:
            self._tell()
            raise
        caller.users += 1
        caller.was_used = True
        self._caller = caller
        return caller

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        is_refused = isinstance(error, Unauthorized)
        if is_refused:
            self._tell()
        self._callers.left(self._key, self._caller, is_refused=is_refused)

    def _tell(self) -> None:
        if self._refused is not None:
            self._refused()


class Callers:
    """Clients by token; those that were not used for longest give way to others."""

    def __init__(self, open_client: Callable[[str], AsyncioClient], callers_max: int) -> None:
        self._open = open_client
        self._callers_max = callers_max
        self._callers: OrderedDict[bytes, Caller] = OrderedDict()  # by the hash of the token
        self._trials: dict[bytes, asyncio.Task[None]] = {}
        self._refusals: dict[bytes, Unauthorized] = {}  # of a moment ago
        self._closing: set[asyncio.Task[None]] = set()

    def knows(self, token: str) -> bool:
        """Whether the nodes took this token before."""
        return _key(token) in self._callers

    def caller(self, token: str, refused: Callable[[], None] | None = None) -> Visit:
        """The client for one request or stream; `refused` is called if the nodes refuse the
        token."""
        return Visit(self, token, refused)

    def find(self, key: bytes) -> Caller | None:
        """A caller who is known; raises Unauthorized for who was refused a moment ago."""
        if (refusal := self._refusals.get(key)) is not None:
            raise Unauthorized(refusal.detail)
        caller = self._callers.get(key)
        if caller is not None:
            self._callers.move_to_end(key)
        return caller

    async def admit(self, key: bytes, token: str) -> Caller:
        """Whoever is not known, once the nodes took his token."""
        while (caller := self.find(key)) is None:
            await self._try_once(key, token)
        return caller

    def left(self, key: bytes, caller: Caller, *, is_refused: bool) -> None:
        """A visit is over. Who is refused now was let in once: the next with this token is tried
        again."""
        if is_refused:
            self._dismiss(key, caller)
        caller.users -= 1
        if caller.is_over and not caller.users:
            self._close(caller.client)

    async def tidy(self) -> None:
        """Close what nobody uses, until cancelled: the client of a token that was revoked would
        knock at the nodes for ever."""
        while True:
            await asyncio.sleep(TIDY_S)
            self.close_unused()

    def close_unused(self) -> None:
        """Close the clients that were not used since the last look."""
        for key, caller in list(self._callers.items()):
            if not (caller.was_used or caller.users):
                self._dismiss(key, caller)
            caller.was_used = False

    def renew(self) -> None:
        """Open new clients for whoever comes from now on; who is there keeps his to the end."""
        for key, caller in list(self._callers.items()):
            self._dismiss(key, caller)

    async def aclose(self) -> None:
        """Close all clients."""
        for key, caller in list(self._callers.items()):
            self._dismiss(key, caller)
            if caller.users:
                self._close(caller.client)
        await asyncio.gather(*self._trials.values(), *self._closing, return_exceptions=True)

    async def _try_once(self, key: bytes, token: str) -> None:
        """Try a token; those who come with the same one meanwhile share the trial."""
        trial = self._trials.get(key)
        if trial is None:
            if len(self._trials) >= TRIALS_MAX:
                raise Overloaded("the gateway's list of tokens to try", TRIALS_MAX)
            trial = self._trials[key] = asyncio.create_task(self._try(key, token))
            trial.add_done_callback(lambda task: self._tried(key, task))
        await asyncio.shield(trial)

    def _tried(self, key: bytes, trial: asyncio.Task[None]) -> None:
        del self._trials[key]
        if not trial.cancelled():
            trial.exception()  # those who waited were told, if they are still there

    async def _try(self, key: bytes, token: str) -> None:
        client = await asyncio.to_thread(self._open, token)
        try:
            await client.request("ping", timeout_ms=TRIAL_MS)
            self._make_room()
        except Unauthorized as error:
            self._close(client)
            refusal = Unauthorized(_UNKNOWN) if token else error
            self._refusals[key] = refusal
            asyncio.get_running_loop().call_later(REFUSED_S, self._refusals.pop, key)
            raise refusal from None
        except BaseException:
            self._close(client)
            raise
        self._callers[key] = Caller(token, client)

    def _make_room(self) -> None:
        if len(self._callers) < self._callers_max:
            return
        for key, caller in self._callers.items():
            if not caller.users:
                self._dismiss(key, caller)
                return
        raise Overloaded("the gateway's list of tokens in use", self._callers_max)

    def _dismiss(self, key: bytes, caller: Caller) -> None:
        if self._callers.get(key) is caller:
            del self._callers[key]
            caller.is_over = True
            if not caller.users:
                self._close(caller.client)

    def _close(self, client: AsyncioClient) -> None:
        task = asyncio.create_task(client.aclose())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


def token_of(asked: HTTPConnection) -> str:
    """The token that a request came with, or NOBODY; raises Unauthorized for what is none."""
    if asked.scope["type"] == "websocket":
        offered = asked.scope.get("subprotocols") or ()
        found = [each.removeprefix(_BEARER) for each in offered if each.startswith(_BEARER)]
        if found:
            return _checked(found[0])
    given = header(asked, b"authorization")
    if given is None:
        return NOBODY
    scheme, _, token = given.partition(" ")
    if scheme.lower() != "bearer":
        raise Unauthorized("the header is `Authorization: Bearer TOKEN`")
    return _checked(token.strip())


def known_caller(asked: HTTPConnection, callers: Callers) -> bytes | None:
    """What tells a caller from others whose token the nodes took before."""
    try:
        token = token_of(asked)
    except Unauthorized:
        return None
    return _key(token) if token and callers.knows(token) else None


def _checked(token: str) -> str:
    if not token or len(token) > TOKEN_CHARACTERS_MAX or not token.isascii():
        raise Unauthorized(_UNKNOWN)
    return token


@lru_cache(128)
def _key(token: str) -> bytes:
    return sha256(token.encode()).digest()
