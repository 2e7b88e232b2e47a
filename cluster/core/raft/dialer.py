"""Keep an outgoing session to each peer, at whichever address it has now.

A member's *home* is its address in the Raft configuration. Home is tried first, then every other
address that the member has advertised. A session to another address is temporary: home is probed
until the member responds there. While it does not, the host is notified so that it can update the
configuration.
"""

import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from random import Random
from typing import NamedTuple, Protocol

import trio

from cluster.core.raft.peers import Hello, PeerRefusal
from tremula.net.channel import TlsFailure
from tremula.net.dialer import Session
from tremula.net.tls import Subject

REDIAL_MIN_S, REDIAL_MAX_S = 0.05, 0.25
NEXT_ADDRESS_S = 0.5
"""After this long without a response, the next address is tried in parallel."""
PROBE_HOME_EVERY_S = 2.0
UNREACHABLE_AFTER_S = 2.0
"""A restart takes less time than this."""
HALF_LINK_S = 3.0

Connect = Callable[[str, int, str | None], Awaitable[Session]]
Greet = Callable[[Session], Awaitable[Hello | PeerRefusal | None]]


class Sessions(Protocol):
    """The open sessions to peers."""

    def has(self, name: str) -> bool: ...
    def is_up(self, name: str) -> bool: ...
    def begin(self, hello: Hello, session: Session) -> None: ...
    def end(self, name: str, session: Session) -> None: ...


class DialerCallbacks(Protocol):
    """The callbacks that the dialer needs from the node."""

    def hello(self) -> Hello: ...
    def check_peer(self, other: Hello, subject: Subject | None) -> PeerRefusal | None: ...
    def on_handshake(self, other: Hello) -> None: ...
    def on_refused(self, address: str, refusal: PeerRefusal) -> None: ...
    def is_replacement(self, other: Hello) -> bool: ...
    def on_unreachable(self, name: str, error_text: str) -> None:
        """Called when a node has been unreachable for a while."""

    def found_at_other_address(self, name: str, address: str) -> None:
        """Called when a node responds at `address` but not at home."""


class PeerConnection(NamedTuple):
    """A session to a node that completed the handshake."""

    address: str
    hello: Hello
    session: Session


class PeerDialer:
    """Dials one node's peers. `greet` performs the handshake and returns the peer's side of it."""

    def __init__(
        self,
        host: DialerCallbacks,
        sessions: Sessions,
        connect: Connect,
        greet: Greet,
        random: Random,
    ) -> None:
        self._host = host
        self._sessions = sessions
        self._connect = connect
        self._greet = greet
        self._random = random
        self._routes: dict[str, tuple[str, ...]] = {}  # by name, home first
        self._tasks: dict[str, trio.CancelScope] = {}  # by name, or by address if it is unknown
        self._node_at: dict[str, str] = {}  # address -> the node last seen there
        self._errors: dict[str, str] = {}  # address -> the last error
        self._reached: dict[str, str] = {}  # name -> the address of its newest session

    def set_routes(
        self, nursery: trio.Nursery, routes: Mapping[str, Sequence[str]], unnamed: Sequence[str]
    ) -> None:
        """Keep a session to exactly the nodes in `routes`.

        While one of them is missing, also dial the `unnamed` addresses, whichever node is there.
        """
        self._routes = {name: tuple(dict.fromkeys(at)) for name, at in routes.items()}
        known = {address for addresses in self._routes.values() for address in addresses}
        self._errors = {at: text for at, text in self._errors.items() if at in known}
        wanted: dict[str, str | None] = dict.fromkeys(unnamed)
        wanted |= {name: name for name in routes}
        for key in [key for key in self._tasks if key not in wanted]:
            self._tasks.pop(key).cancel()
        for key, name in wanted.items():
            if key not in self._tasks:
                self._tasks[key] = trio.CancelScope()
                nursery.start_soon(self._keep_connected, key, name, self._tasks[key])

    async def _keep_connected(self, key: str, name: str | None, scope: trio.CancelScope) -> None:
        backoff = REDIAL_MIN_S
        missed_since = trio.current_time()
        with scope:
            while True:
                is_missing = self._is_missing(key, name)
                found = await self._find(key, name) if is_missing else None
                if found is not None:
                    backoff = REDIAL_MIN_S
                    await self._run_session(found)
                if found is not None or not is_missing:
                    missed_since = trio.current_time()
                elif name is not None and trio.current_time() - missed_since > UNREACHABLE_AFTER_S:
                    self._host.on_unreachable(name, self.connection_error(name))
                await trio.sleep(backoff * (0.5 + self._random.random()))
                backoff = min(backoff * 2, REDIAL_MAX_S)

    def _is_missing(self, key: str, name: str | None) -> bool:
        """Return whether to dial. Two sessions to one node would keep replacing each other."""
        if name is not None:
            return not self._sessions.has(name)
        is_connected = self._sessions.has(self._node_at.get(key, ""))
        return not is_connected and not (
            self._routes and all(map(self._sessions.has, self._routes))
        )

    async def _find(self, key: str, name: str | None) -> PeerConnection | None:
        """Return the first session that succeeds.

        Each address is tried once the previous ones have failed or been silent for a moment.
        """
        found: PeerConnection | None = None
        async with trio.open_nursery() as nursery:

            async def attempt(address: str, finished: trio.Event) -> None:
                nonlocal found
                response = await self._dial(address, name)
                finished.set()
                if response is not None and found is None:
                    found = response
                    nursery.cancel_scope.cancel()
                elif response is not None:
                    response.session.close("another address responded first")

            for address in (key,) if name is None else self._routes.get(name, ()):
                finished = trio.Event()
                nursery.start_soon(attempt, address, finished)
                with trio.move_on_after(NEXT_ADDRESS_S):
                    await finished.wait()
        return found

    async def _dial(self, address: str, name: str | None) -> PeerConnection | None:
        """Dial and greet once. Return None unless the node `name` responds (any, if None)."""
        if name is not None and self._belongs_to_other(address, name):
            return None
        try:
            host, _, port = address.rpartition(":")
            session = await self._connect(host.strip("[]"), int(port), name)
        except ssl.SSLError as error:  # unlike a refused connection, this needs an operator
            reason = getattr(error, "verify_message", str(error))
            self._refused(address, PeerRefusal("tls", reason))
            return None
        except (OSError, ValueError, OverflowError) as error:
            # The last two mean an invalid address, which can come from a peer or the log.
            self._errors[address] = str(getattr(error, "strerror", None) or error)
            return None
        try:
            hello = await self._handshake(address, session)
        except BaseException:
            session.close()
            raise
        if hello is not None:
            self._node_at[address] = hello.name
            if name in (None, hello.name):
                return PeerConnection(address, hello, session)
        session.close("a different node responded")
        return None

    def _belongs_to_other(self, address: str, name: str) -> bool:
        """Return whether another connected node has this address; a handshake would drop it."""
        last_seen = self._node_at.get(address, name)
        return last_seen != name and self._sessions.has(last_seen)

    async def _handshake(self, address: str, session: Session) -> Hello | None:
        host = self._host
        response = await self._greet(session)
        if isinstance(response, PeerRefusal):
            self._refused(address, response)
            return None
        if response is None:
            reason = session.close_reason or "no greeting"
            self._errors[address] = f"{address}: {reason}"
            if isinstance(reason, TlsFailure):  # the peer rejected our certificate
                self._refused(address, PeerRefusal("tls", reason))
            return None
        refusal = host.check_peer(response, session.peer.subject)
        if refusal is not None or response.name == host.hello().name:
            self._refused(address, refusal or PeerRefusal("self", "that is this node"))
            return None
        if host.is_replacement(response):
            return None
        self._errors.pop(address, None)
        host.on_handshake(response)
        return response

    def _refused(self, address: str, refusal: PeerRefusal) -> None:
        self._errors[address] = f"{address}: {refusal.detail}"
        self._host.on_refused(address, refusal)

    async def _run_session(self, found: PeerConnection) -> None:
        """Use the session until it breaks."""
        name, session = found.hello.name, found.session
        self._sessions.begin(found.hello, session)
        self._reached[name] = found.address
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._probe_home, name, found)
                await self._wait_closed(name, session)
                nursery.cancel_scope.cancel()
        finally:
            self._sessions.end(name, session)
            session.close()

    async def _wait_closed(self, name: str, session: Session) -> None:
        """Wait for the session to end, and close it if the peer does not dial back.

        The peer may need a fresh handshake with our current identity before it can.
        """
        while not session.closed:
            with trio.move_on_after(HALF_LINK_S) as waiting:
                if await session.receive():
                    session.close("the accepting side of a peer session sends nothing")
                return
            if waiting.cancelled_caught and not self._sessions.is_up(name):
                session.close("the peer did not dial back: reconnecting")

    def connection_error(self, name: str) -> str:
        """Explain why there is no session with the node: the last error for each of its
        addresses."""
        errors = [self._errors[at] for at in self._routes.get(name, ()) if at in self._errors]
        return f"{name} cannot be reached ({', '.join(errors) or 'no answer yet'})"

    def address_of(self, name: str) -> str | None:
        """Return the address of the newest session with the node."""
        return self._reached.get(name)

    def is_at_home(self, name: str) -> bool:
        """Return whether there is a session with the node at its configured address."""
        return self._sessions.has(name) and self._reached.get(name) == self._home(name)

    def _home(self, name: str) -> str | None:
        return next(iter(self._routes.get(name, ())), None)

    async def _probe_home(self, name: str, found: PeerConnection) -> None:
        """Probe the home address while the session is elsewhere; reconnect or report a move."""
        while (home := self._home(name)) != found.address:
            await trio.sleep(PROBE_HOME_EVERY_S)
            if home is None or home != self._home(name):
                continue  # it has no home yet, or has just moved
            at_home = await self._dial(home, name)
            if at_home is None:
                self._host.found_at_other_address(name, found.address)
            else:
                at_home.session.close("reconnecting")
                found.session.close("the node answers at home again")
                return
