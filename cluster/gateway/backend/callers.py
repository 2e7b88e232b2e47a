"""Keep one client of the cluster for each token.

The gateway has no permissions of its own. Each request reaches the nodes on a connection that was
opened with the caller's token, and the nodes authorize it. A token is verified before its client is
cached, so an invalid one fails fast and evicts no other client. Tokens are sent only to the nodes.

A request holds its client through a `CallerLease`, so an evicted client is closed only after its
last request. A *ticket* is a short-lived token for event streams, which may appear in a URL.

A *viewer* is a stream with a ticket. The first one's client is *shared* with all others: it has
no rights, and each subscription on it names its own ticket. It can reconnect only while that first
ticket is valid. After that it is *abandoned*, and its viewers lease another.
"""

import asyncio
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, lru_cache, partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from starlette.requests import HTTPConnection

from cluster.core.machine.access.secrets import PREFIXES, TICKET_PREFIX
from cluster.gateway.backend.fetching import FetchSessions
from cluster.gateway.backend.trio_guest import SameThreadClient
from cluster.gateway.protocol.headers import header, parse_query
from tremula.client.asyncio import AsyncioClient
from tremula.client.connection.dispatcher import Dispatcher
from tremula.client.connection.link import Link
from tremula.errors import (
    Forbidden,
    HistoryChanged,
    LimitExceeded,
    Malformed,
    Overloaded,
    TremulaError,
    Unauthorized,
)
from tremula.values.units import as_duration

type Certificate = tuple[str, str] | None
"""The name and the key id of a caller's certificate, which the gateway has verified."""
ANONYMOUS: Final = ""
"""The token of a request that has none."""
TOKEN_CHARACTERS_MAX: Final = 16 * 1024
"""Enough for a JWT with the 200 groups that Entra ID lists at most. It must fit in a greeting."""
SUBPROTOCOL: Final = "tremula"
_BEARER: Final = "bearer."
"""Browsers cannot set WebSocket headers, so they send the subprotocols `["tremula",
"bearer.TOKEN"]`."""
CALLER_NODE_QUERIES_MAX: Final = 8  # of `NODE_QUERIES_MAX`, for one token
VERIFY_TIMEOUT_MS: Final = 5_000
VERIFICATIONS_MAX: Final = 32
"""Tokens that are being verified at one time. JWTs are counted separately, because they may wait
for an identity provider that is down. So are viewers, which may come by the thousand."""
VERIFICATIONS_WAITING_MAX: Final = 1_024
"""Tokens that are being verified or are queued for it, as when many tenants connect together.
Viewers are exempt: their slots limit them, and all of them return together after a restart."""
CAPACITY_WAIT_S: Final = 2.0
"""How long a new token waits while the clients of all others are in use."""
CLEANUP_INTERVAL_S: Final = 30.0
REFUSAL_CACHE_S: Final = 1.0
"""How long a refusal is cached, because a page sends many requests at once."""
KNOWN_TICKETS_MAX: Final = 32_768
"""Tickets of viewers whose hash a gateway remembers after a node has accepted them."""
KNOWN_TICKET_TIMEOUT_MS: Final = 500
"""The timeout for checking a remembered ticket again. A node also checks it with each stream."""
_TO_VERIFY: Final = "the gateway's list of tokens to verify"
_UNKNOWN: Final = "the token is wrong, has expired or was revoked"
_SHARED: Final = b"shared"  # the key of the shared client


class _Credentials(NamedTuple):
    """The credentials with which a client is opened."""

    token: str
    certificate: Certificate
    is_viewer: bool

    @property
    def queue(self) -> str:
        """The queue in which it waits to be verified."""
        if self.is_viewer:
            return "viewers"
        return "tokens" if self.token == ANONYMOUS or self.token.startswith(PREFIXES) else "JWTs"


class GatewayCaller:
    """The client for one token."""

    def __init__(self, key: bytes, token: str, client: AsyncioClient) -> None:
        self.key = key
        self.token = token
        self.is_ticket = is_ticket(token)
        self.is_shared = key == _SHARED
        self.client = client
        self.fetch_sessions = FetchSessions(client)
        self.decoder_turn = asyncio.Lock()  # callers take turns in the decoder's thread
        self.node_queries = asyncio.Semaphore(CALLER_NODE_QUERIES_MAX)
        self.users = 0  # running requests and streams
        self.is_evicted = False  # evicted: it is closed when its last user is done
        self.is_new = True  # the request that it was opened for has not started yet
        self.was_used = True  # since the last `close_unused`

    @cached_property
    def dispatcher(self) -> Dispatcher:
        """The core of its client, on which subscriptions run."""
        assert isinstance(self.client, SameThreadClient), "only the simulator has other clients"
        return self.client.dispatcher

    async def check(self, name: str, *arguments: Any) -> Any:
        """Make a request before a stream starts, and raise a refusal of the caller or the request.

        Return None if no node can respond now, because a stream waits for one.
        """
        try:
            return await self.client.request(name, arguments, timeout=f"{VERIFY_TIMEOUT_MS}ms")
        except Unauthorized, Forbidden, Malformed, LimitExceeded, HistoryChanged:
            raise
        except TremulaError:
            return None


class _SharedClientMonitor:
    """Follows the connections of the shared client like a subscription, to abandon it in time."""

    def __init__(self, abandon: Callable[[], None]) -> None:
        self._abandon = abandon

    def link_up(self, link: Link) -> None:
        """Do nothing: the ticket is still valid."""

    def take_end(self, error: list[Any] | None) -> None:
        """Handle that no node accepts the client's ticket any more."""
        self._abandon()

    def link_lost(self) -> None:
        """Wait for the next connection."""

    def client_closed(self) -> None:
        """Do nothing: only `Callers` closes it."""


@dataclass(slots=True, eq=False, repr=False)
class CallerLease:
    """Holds a caller's client for one request or stream.

    Entering raises Unauthorized if the nodes refuse the token.
    """

    _callers: Callers
    _key: bytes
    _credentials: _Credentials
    _refused: Callable[[], None] | None
    _caller: GatewayCaller = field(init=False)

    async def __aenter__(self) -> GatewayCaller:
        try:
            caller = self._callers.find(self._key) or await self._callers.admit(
                self._key, self._credentials
            )
        except Unauthorized:
            self._report_refusal()
            raise
        caller.users += 1
        caller.was_used, caller.is_new = True, False
        self._caller = caller
        return caller

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> None:
        is_refused = isinstance(error, Unauthorized)
        if is_refused:
            self._report_refusal()
        self._callers.release(self._caller, is_refused=is_refused)

    def _report_refusal(self) -> None:
        if self._refused is not None:
            self._refused()


class Callers:
    """The clients by token. The least recently used are evicted first."""

    def __init__(
        self, open_client: Callable[..., AsyncioClient], callers_max: int, tickets_max: int
    ) -> None:
        self.on_full: Callable[[str], None] = lambda key: None  # gets the name of the limit
        self._open = open_client
        self._callers_max = callers_max
        self._tickets_max = tickets_max
        self._callers: OrderedDict[bytes, GatewayCaller] = OrderedDict()  # by the hash of the token
        self._known_tickets: OrderedDict[bytes, None] = OrderedDict()  # that use the shared client
        self._verifications: dict[bytes, asyncio.Task[None]] = {}
        self._queued: Counter[str] = Counter()  # those verifications, by their queue
        self._turns = defaultdict[str, asyncio.Semaphore](
            lambda: asyncio.Semaphore(VERIFICATIONS_MAX)
        )
        self._refusals: dict[bytes, Unauthorized] = {}  # recent ones
        self._closing: set[asyncio.Task[None]] = set()
        self._renewals = 0  # counts the calls of `renew`
        self._released = asyncio.Event()

    def is_known(
        self, token: str, certificate: Certificate = None, *, is_viewer: bool = False
    ) -> bool:
        """Return whether the nodes have accepted this token before."""
        key = _key(token, certificate, is_viewer)
        return key in self._callers or key in self._known_tickets

    def caller(
        self,
        token: str,
        refused: Callable[[], None] | None = None,
        certificate: Certificate = None,
        *,
        is_viewer: bool = False,
    ) -> CallerLease:
        """Lease the client for a token. `refused` is called if the nodes refuse the token."""
        key = _key(token, certificate, is_viewer)
        return CallerLease(self, key, _Credentials(token, certificate, is_viewer), refused)

    def find(self, key: bytes) -> GatewayCaller | None:
        """Return a cached caller, or raise Unauthorized if its token was just refused."""
        if (refusal := self._refusals.get(key)) is not None:
            raise Unauthorized(refusal.detail)
        caller = self._callers.get(key)
        if caller is not None:
            self._callers.move_to_end(key)
        return caller

    async def admit(self, key: bytes, credentials: _Credentials) -> GatewayCaller:
        """Verify a new token with the nodes, and return its caller."""
        while (caller := self.find(key)) is None:
            shared = self._callers.get(_SHARED) if credentials.is_viewer else None
            if shared is None:
                await self._verify_once(key, credentials)
            elif await self._check_ticket(shared, key, credentials.token):
                return shared
        return caller

    async def _check_ticket(self, shared: GatewayCaller, key: bytes, ticket: str) -> bool:
        """Raise Unauthorized for an invalid ticket. Return False if the client is evicted."""
        shared.was_used = True
        is_known = key in self._known_tickets
        timeout_ms = KNOWN_TICKET_TIMEOUT_MS if is_known else VERIFY_TIMEOUT_MS
        try:
            await shared.client.request("ticket.check", [ticket], timeout=as_duration(timeout_ms))
        except Unauthorized:
            if not shared.is_evicted:
                self._known_tickets.pop(key, None)
                raise Unauthorized(_UNKNOWN) from None
        except TremulaError:  # a known ticket may wait for a node, which checks it with its stream
            if not (shared.is_evicted or key in self._known_tickets):
                raise
        else:
            self._remember_ticket(key)
        return not shared.is_evicted

    def _remember_ticket(self, key: bytes) -> None:
        self._known_tickets[key] = None
        self._known_tickets.move_to_end(key)
        if len(self._known_tickets) > KNOWN_TICKETS_MAX:
            self._known_tickets.popitem(last=False)

    def release(self, caller: GatewayCaller, *, is_refused: bool) -> None:
        """End a lease. After a refusal, evict the caller so that its token is verified again."""
        if is_refused and not caller.is_shared:
            self._evict(caller)
        caller.users -= 1
        self._released.set()
        if caller.is_evicted and not caller.users:
            self._close(caller.client)

    async def run_cleanup(self) -> None:
        """Close unused clients until cancelled.

        Otherwise the client of a revoked token would reconnect forever.
        """
        while True:
            await asyncio.sleep(CLEANUP_INTERVAL_S)
            self.close_unused()

    def close_unused(self) -> None:
        """Close the clients that were not used since the last call."""
        for caller in list(self._callers.values()):
            if not (caller.was_used or caller.users):
                self._evict(caller)
            caller.was_used = False

    def renew(self) -> None:
        """Use new clients for future requests. Running requests keep their current client."""
        self._renewals += 1
        for caller in list(self._callers.values()):
            self._evict(caller)

    async def aclose(self) -> None:
        """Close all clients."""
        for caller in list(self._callers.values()):
            self._abandon(caller)
        await asyncio.gather(*self._verifications.values(), *self._closing, return_exceptions=True)

    async def _verify_once(self, key: bytes, credentials: _Credentials) -> None:
        """Verify a token. Concurrent requests with the same token share one attempt."""
        verification, queue = self._verifications.get(key), credentials.queue
        if verification is None:
            if self._queued[queue] >= VERIFICATIONS_WAITING_MAX and not credentials.is_viewer:
                raise Overloaded(_TO_VERIFY, VERIFICATIONS_WAITING_MAX)
            self._queued[queue] += 1
            verification = asyncio.create_task(self._verify_in_turn(key, credentials))
            self._verifications[key] = verification
            verification.add_done_callback(partial(self._verification_done, key, queue))
        await asyncio.shield(verification)

    def _verification_done(self, key: bytes, queue: str, verification: asyncio.Task[None]) -> None:
        del self._verifications[key]
        self._queued[queue] -= 1
        if not verification.cancelled():
            verification.exception()  # mark it as retrieved: the waiting requests may be gone

    async def _verify_in_turn(self, key: bytes, credentials: _Credentials) -> None:
        turns = self._turns[credentials.queue]
        try:
            await asyncio.wait_for(turns.acquire(), VERIFY_TIMEOUT_MS / 1000)
        except TimeoutError:
            raise Overloaded(_TO_VERIFY, VERIFICATIONS_MAX) from None
        try:
            if not (credentials.is_viewer and _SHARED in self._callers):
                await self._verify(key, credentials)
        finally:
            turns.release()

    async def _verify(self, key: bytes, credentials: _Credentials) -> None:
        renewals, (token, certificate, is_viewer) = self._renewals, credentials
        options: dict[str, Any] = {"certificate": certificate} if certificate else {}
        if is_viewer:
            options["shares_tickets"] = True
        client = await asyncio.to_thread(self._open, token, **options)
        caller = GatewayCaller(key, token, client)
        try:
            await client.request("ping", timeout=f"{VERIFY_TIMEOUT_MS}ms")
            if not is_viewer:
                await self._wait_for_capacity(is_ticket=caller.is_ticket)
        except Unauthorized as error:
            self._close(client)
            self._known_tickets.pop(key, None)
            refusal = Unauthorized(_UNKNOWN) if token else error
            self._refusals[key] = refusal
            asyncio.get_running_loop().call_later(REFUSAL_CACHE_S, self._refusals.pop, key)
            raise refusal from None
        except BaseException:
            self._close(client)
            raise
        if renewals != self._renewals:  # it may have the old list of nodes: `admit` opens another
            self._close(client)
        elif is_viewer:
            self._share(token, client)
        else:
            self._callers[key] = caller

    async def _wait_for_capacity(self, *, is_ticket: bool) -> None:
        """Tickets have their own limit, so that open pages cannot lock out tokens."""
        limit = self._tickets_max if is_ticket else self._callers_max
        noun = "tickets in use (tickets_max)" if is_ticket else "tokens in use"
        try:
            async with asyncio.timeout(CAPACITY_WAIT_S):
                while not self._make_room(limit, is_ticket=is_ticket):
                    self._released.clear()
                    await self._released.wait()
        except TimeoutError:
            self.on_full("tickets_max" if is_ticket else "callers_max")
            raise Overloaded(f"the gateway's list of {noun}", limit) from None

    def _make_room(self, limit: int, *, is_ticket: bool) -> bool:
        """Evict an idle client if necessary, and return whether another one fits."""
        alike = [each for each in self._callers.values() if each.is_ticket == is_ticket]
        if len(alike) < limit:
            return True
        for caller in alike:
            if not (caller.users or caller.is_new):
                self._evict(caller)
                return True
        return False

    def _share(self, ticket: str, client: AsyncioClient) -> None:
        """Make a verified client the shared one, unless another was faster."""
        if _SHARED in self._callers:
            self._close(client)
            return
        shared = self._callers[_SHARED] = GatewayCaller(_SHARED, ticket, client)
        shared.dispatcher.subscribe(_SharedClientMonitor(partial(self._abandon, shared)))

    def _abandon(self, caller: GatewayCaller) -> None:
        """Close a client even if it is in use."""
        self._evict(caller)
        if caller.users:
            self._close(caller.client)

    def _evict(self, caller: GatewayCaller) -> None:
        if self._callers.get(caller.key) is caller:
            del self._callers[caller.key]
            caller.is_evicted = True
            if not caller.users:
                self._close(caller.client)

    def _close(self, client: AsyncioClient) -> None:
        task = asyncio.create_task(client.aclose())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)


def token_of(request: HTTPConnection) -> str:
    """Return the token or ticket of a request, or ANONYMOUS.

    Raise Unauthorized or Malformed if it cannot be valid.
    """
    query = request.scope["query_string"]
    if b"ticket=" in query and (ticket := parse_query(query).get("ticket")) is not None:
        if not ticket.startswith(TICKET_PREFIX):
            raise Unauthorized("expected a ticket from POST /tickets; never put a token in a URL")
        return _checked(ticket)
    if request.scope["type"] == "websocket":
        offered = request.scope.get("subprotocols") or ()
        found = [each.removeprefix(_BEARER) for each in offered if each.startswith(_BEARER)]
        if found:
            return _checked(found[0])
    given = header(request, b"authorization")
    if given is None:
        return ANONYMOUS
    scheme, _, token = given.partition(" ")
    if scheme.lower() != "bearer":
        raise Unauthorized("expected the header `Authorization: Bearer TOKEN`")
    return _checked(token.strip())


def known_caller(request: HTTPConnection, callers: Callers) -> bytes | None:
    """Return the key of a caller whose token the nodes have accepted, or None.

    A ticket has no quota of its own, because a caller can create any number of them.
    """
    try:
        token = token_of(request)
    except Unauthorized, Malformed:
        return None
    return _key(token) if token and not is_ticket(token) and callers.is_known(token) else None


def ticket_of(request: HTTPConnection) -> str | None:
    """Return the ticket of a request, which may be invalid, or None."""
    try:
        token = token_of(request)
    except Unauthorized, Malformed:
        return None
    return token if is_ticket(token) else None


def is_ticket(token: str) -> bool:
    return token.startswith(TICKET_PREFIX)


def _checked(token: str) -> str:
    if not token or not token.isascii():
        raise Unauthorized(_UNKNOWN)
    return token


@lru_cache(128)
def _key(token: str, certificate: Certificate = None, is_viewer: bool = False) -> bytes:
    return sha256(repr((token, certificate, is_viewer)).encode()).digest()
