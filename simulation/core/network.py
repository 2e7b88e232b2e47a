"""Simulated links: FIFO sessions between pairs of nodes that can be delayed, cut and broken.

An open session loses nothing. When it breaks, messages in flight are lost and both ends are
notified. A one-way cut only holds messages back, and neither end notices. Messages that a node sent
just before it died may still arrive, because its host delivers them.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from simulation.options import Options

Pair = tuple[str, str]


class NetworkHosts(Protocol):
    """The simulated time, and the nodes that the network connects."""

    now: float
    options: Options
    random: Random

    def after(self, delay: float, action: Callable[[], None]) -> None: ...
    def on_connected(self, one: str, other: str) -> None: ...
    def on_disconnected(self, one: str, other: str) -> None: ...
    def deliver(self, to: str, sender: str, message: Any) -> None: ...


class Network:
    """Delivers messages to the world, and notifies it when sessions open and close."""

    def __init__(self, world: NetworkHosts) -> None:
        self._world = world
        self.on_message: Callable[[str, str, Any, float], None] | None = None  # float: arrival time
        self.delay_s: dict[Pair, float] = {}  # (from, to) -> extra latency
        self._session: dict[Pair, int] = {}  # sorted pair -> session number, 0 = down
        self._dying: dict[Pair, int] = {}  # (dead, survivor) -> number of their last session
        self._pending_connect: set[Pair] = set()  # a new session waits for the end of a dying one
        self._last_session = 0
        self._arrival: dict[Pair, float] = {}
        self._held: dict[Pair, list[Any]] = {}
        self._cut: set[Pair] = set()  # the directions whose messages are held

    def connect(self, one: str, other: str) -> None:
        """Open a session, unless one is up or the path is cut in either direction."""
        if self.is_up(one, other) or self._cut & {(one, other), (other, one)}:
            return
        if (one, other) in self._dying or (other, one) in self._dying:
            self._pending_connect.add(_pair(one, other))  # messages of the old session arrive first
            return
        self._last_session += 1
        self._session[_pair(one, other)] = self._last_session
        for direction in ((one, other), (other, one)):
            self._arrival[direction] = self._world.now
            self._held.pop(direction, None)
        self._world.on_connected(one, other)

    def disconnect(self, one: str, other: str) -> None:
        """Break a session, and lose the messages in flight."""
        if self.is_up(one, other):
            self._session[_pair(one, other)] = 0
            self._world.on_disconnected(one, other)

    def close_from_dead(self, dead: str, survivor: str) -> None:
        """Close a dead node's session. Its messages arrive until the survivor is notified."""
        pair = _pair(dead, survivor)
        self._pending_connect.discard(pair)  # the dead node dials again when it restarts
        number = self._session.get(pair)
        if number:
            self._session[pair] = 0
            self._dying[(dead, survivor)] = number
            base, jitter = self._world.options.latency_s
            linger = self._world.random.random() * (base + jitter) * 1.5
            self._world.after(linger, lambda: self._finish_close(dead, survivor, number))

    def _finish_close(self, dead: str, survivor: str, number: int) -> None:
        if self._dying.get((dead, survivor)) == number:
            del self._dying[(dead, survivor)]
            self._world.on_disconnected(dead, survivor)
            if (pair := _pair(dead, survivor)) in self._pending_connect:
                self._pending_connect.remove(pair)
                self.connect(dead, survivor)

    def send(self, sender: str, to: str, message: Any) -> None:
        """Send a message, in order per direction. Drop it if there is no session."""
        number = self._session.get(_pair(sender, to))
        if not number:
            return
        direction = (sender, to)
        if direction in self._cut:
            self._held.setdefault(direction, []).append((number, message))
            return
        base, jitter = self._world.options.latency_s
        arrival = self._world.now + base + self._world.random.random() * jitter
        arrival += self.delay_s.get(direction, 0.0)
        arrival = max(arrival, self._arrival[direction] + 1e-6)
        self._arrival[direction] = arrival
        if self.on_message is not None:
            self.on_message(sender, to, message, arrival)
        self._world.after(
            arrival - self._world.now, lambda: self._arrive(sender, to, number, message)
        )

    def _arrive(self, sender: str, to: str, number: int, message: Any) -> None:
        if number in (self._session.get(_pair(sender, to)), self._dying.get((sender, to))):
            self._world.deliver(to, sender, message)

    def cut(self, sender: str, to: str) -> None:
        """Hold back all messages from `sender` to `to`."""
        self._cut.add((sender, to))

    def heal(self, sender: str, to: str) -> None:
        """Release the messages that were held back."""
        self._cut.discard((sender, to))
        for number, message in self._held.pop((sender, to), []):
            if self._session.get(_pair(sender, to)) == number:
                self.send(sender, to, message)

    def is_up(self, one: str, other: str) -> bool:
        return bool(self._session.get(_pair(one, other)))


def _pair(one: str, other: str) -> Pair:
    return (one, other) if one < other else (other, one)
