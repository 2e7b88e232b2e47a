"""How a node reaches its peers: it keeps a session to each of them, wherever that one is now.

A member's *home* is its address in the configuration that the log has. It is tried first, and
then every other address at which the member was heard of. A session that came about elsewhere is
only lent: home is looked at again and again until somebody answers there, and as long as nobody
does, the host is told, so that the configuration can follow.

May not: know what is said after the greeting.
"""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Mapping, Sequence
from random import Random
from typing import NamedTuple, Protocol

import trio

from cluster.net.network import Session
from cluster.raft.peers import Hello, Refusal
from cluster.security.tls import Subject

REDIAL_MIN_S, REDIAL_MAX_S = 0.05, 0.25
NEXT_ADDRESS_S = 0.5
"""After so long without an answer the next address is tried as well."""
LOOK_HOME_EVERY_S = 2.0
MISSED_AFTER_S = 2.0
"""Whoever restarts is back sooner."""
HALF_LINK_S = 3.0

Connect = Callable[[str, int, str | None], Awaitable[Session]]
Greet = Callable[[Session], Awaitable[Hello | Refusal | None]]


class Sessions(Protocol):
    """The open sessions to peers."""

    def has(self, name: str) -> bool: ...
    def is_up(self, name: str) -> bool: ...
    def begin(self, answer: Hello, session: Session) -> None: ...
    def end(self, name: str, session: Session) -> None: ...


class Host(Protocol):
    """What dialling asks and tells the node."""

    def hello(self) -> Hello: ...
    def objection(self, other: Hello, subject: Subject | None) -> Refusal | None: ...
    def met(self, other: Hello) -> None: ...
    def refused(self, address: str, refusal: Refusal) -> None: ...
    def stands_in(self, other: Hello) -> bool: ...
    def misses(self, name: str, trouble: str) -> None:
        """The node cannot be reached, and was not for a while."""

    def found_elsewhere(self, name: str, address: str) -> None:
        """The node answers at `address`, and nobody of its name does at home."""


class Found(NamedTuple):
    """A node that answered."""

    address: str
    answer: Hello
    session: Session


class Dialling:
    """One node's. `greet` says who we are on a new session, and returns what the other says."""

    def __init__(
        self, host: Host, sessions: Sessions, connect: Connect, greet: Greet, random: Random
    ) -> None:
        self._host = host
        self._sessions = sessions
        self._connect = connect
        self._greet = greet
        self._random = random
        self._routes: dict[str, tuple[str, ...]] = {}  # by name, home first
        self._tasks: dict[str, trio.CancelScope] = {}  # by name, or address where that is all
        self._answered: dict[str, str] = {}  # address -> who answered there last
        self._troubles: dict[str, str] = {}  # address -> why nobody was reached there last
        self._reached: dict[str, str] = {}  # who -> at which address the newest session is

    def follow(
        self, nursery: trio.Nursery, routes: Mapping[str, Sequence[str]], unnamed: Sequence[str]
    ) -> None:
        """Keep a session to each node of `routes`, to who answers at the addresses `unnamed` as
        long as one of these is missing, and to nobody else."""
        self._routes = {name: tuple(dict.fromkeys(at)) for name, at in routes.items()}
        known = {address for addresses in self._routes.values() for address in addresses}
        self._troubles = {at: text for at, text in self._troubles.items() if at in known}
        wanted: dict[str, str | None] = dict.fromkeys(unnamed)
        wanted |= {name: name for name in routes}
        for key in [key for key in self._tasks if key not in wanted]:
            self._tasks.pop(key).cancel()
        for key, name in wanted.items():
            if key not in self._tasks:
                self._tasks[key] = trio.CancelScope()
                nursery.start_soon(self._keep, key, name, self._tasks[key])

    async def _keep(self, key: str, name: str | None, scope: trio.CancelScope) -> None:
        pause = REDIAL_MIN_S
        missed_since = trio.current_time()
        with scope:
            while True:
                is_missing = self._is_missing(key, name)
                found = await self._find(key, name) if is_missing else None
                if found is not None:
                    pause = REDIAL_MIN_S
                    await self._use(found)
                if found is not None or not is_missing:
                    missed_since = trio.current_time()
                elif name is not None and trio.current_time() - missed_since > MISSED_AFTER_S:
                    self._host.misses(name, self.trouble_with(name))
                await trio.sleep(pause * (0.5 + self._random.random()))
                pause = min(pause * 2, REDIAL_MAX_S)

    def _is_missing(self, key: str, name: str | None) -> bool:
        """Two sessions to one node would take turns in superseding each other."""
        if name is not None:
            return not self._sessions.has(name)
        is_there = self._sessions.has(self._answered.get(key, ""))
        return not is_there and not (self._routes and all(map(self._sessions.has, self._routes)))

    async def _find(self, key: str, name: str | None) -> Found | None:
        """Whoever answers first: each address gets its turn when those before it have failed or
        were silent for a moment."""
        found: Found | None = None
        async with trio.open_nursery() as nursery:

            async def attempt(address: str, over: trio.Event) -> None:
                nonlocal found
                answer = await self._reach(address, name)
                over.set()
                if answer is not None and found is None:
                    found = answer
                    nursery.cancel_scope.cancel()
                elif answer is not None:
                    answer.session.close("another address was quicker")

            for address in (key,) if name is None else self._routes.get(name, ()):
                over = trio.Event()
                nursery.start_soon(attempt, address, over)
                with trio.move_on_after(NEXT_ADDRESS_S):
                    await over.wait()
        return found

    async def _reach(self, address: str, name: str | None) -> Found | None:
        """Dial and greet once; None unless the node `name`, or any if that is None, answers."""
        if name is not None and self._is_anothers(address, name):
            return None
        try:
            host, _, port = address.rpartition(":")
            session = await self._connect(host.strip("[]"), int(port), name)
        except ssl.SSLError as error:  # not silence, as when nobody listens: somebody must act
            reason = getattr(error, "verify_message", str(error))
            self._refused(address, Refusal("tls", reason))
            return None
        except (OSError, ValueError, OverflowError) as error:
            # the last two: text that can be no address (peers and the log say it)
            self._troubles[address] = str(getattr(error, "strerror", None) or error)
            return None
        try:
            answer = await self._answer(address, session)
        except BaseException:
            session.close()
            raise
        if answer is not None:
            self._answered[address] = answer.name
            if name in (None, answer.name):
                return Found(address, answer, session)
        session.close("not who was looked for")
        return None

    def _is_anothers(self, address: str, name: str) -> bool:
        """Whether somebody else with whom there is a session lives there now: greeting it again
        would end that session."""
        answered = self._answered.get(address, name)
        return answered != name and self._sessions.has(answered)

    async def _answer(self, address: str, session: Session) -> Hello | None:
        host = self._host
        answer = await self._greet(session)
        if isinstance(answer, Refusal):
            self._refused(address, answer)
            return None
        if answer is None:
            reason = session.close_reason or "no greeting"
            self._troubles[address] = f"{address}: {reason}"
            if reason.startswith("TLS"):  # our own certificate does not please them
                self._refused(address, Refusal("tls", reason))
            return None
        refusal = host.objection(answer, session.peer.subject)
        if refusal is not None or answer.name == host.hello().name:
            self._refused(address, refusal or Refusal("self", "that is this node"))
            return None
        if host.stands_in(answer):
            return None
        self._troubles.pop(address, None)
        host.met(answer)
        return answer

    def _refused(self, address: str, refusal: Refusal) -> None:
        self._troubles[address] = f"{address}: {refusal.detail}"
        self._host.refused(address, refusal)

    async def _use(self, found: Found) -> None:
        """Until the session breaks."""
        who, session = found.answer.name, found.session
        self._sessions.begin(found.answer, session)
        self._reached[who] = found.address
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._look_home, who, found)
                await self._stay(who, session)
                nursery.cancel_scope.cancel()
        finally:
            self._sessions.end(who, session)
            session.close()

    async def _stay(self, name: str, session: Session) -> None:
        """The other side may dial back only when it hears what this node says of itself by now:
        half a link is greeted anew."""
        while not session.closed:
            with trio.move_on_after(HALF_LINK_S) as waiting:
                if await session.receive():
                    session.close("the accepting side of a peer session sends nothing")
                return
            if waiting.cancelled_caught and not self._sessions.is_up(name):
                session.close("half a link: greeting anew")

    def trouble_with(self, name: str) -> str:
        """Why there is no session with the node: what came of each of its addresses last."""
        troubles = [self._troubles[at] for at in self._routes.get(name, ()) if at in self._troubles]
        return f"{name} cannot be reached ({', '.join(troubles) or 'no answer yet'})"

    def address_of(self, name: str) -> str | None:
        """Where the newest session with the node leads."""
        return self._reached.get(name)

    def is_at_home(self, name: str) -> bool:
        """Whether there is a session with the node at its address in the configuration."""
        return self._sessions.has(name) and self._reached.get(name) == self._home(name)

    def _home(self, name: str) -> str | None:
        return next(iter(self._routes.get(name, ())), None)

    async def _look_home(self, name: str, found: Found) -> None:
        """While a session is lent: see whether the node can be had at home, or home has to move."""
        while (home := self._home(name)) != found.address:
            await trio.sleep(LOOK_HOME_EVERY_S)
            if home is None or home != self._home(name):
                continue  # it has none yet, or has moved meanwhile
            at_home = await self._reach(home, name)
            if at_home is None:
                self._host.found_elsewhere(name, found.address)
            else:
                at_home.session.close("greeting anew")
                found.session.close("the node answers at home again")
                return
