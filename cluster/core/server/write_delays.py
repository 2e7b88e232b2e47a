"""Delay the writes to a key on which a transaction keeps conflicting (docs/adr/0081).

Transactions are optimistic: one runs again if a key that it read has changed. On a busy key it
might never commit. So after repeated conflicts it *reserves* the key, and plain writes wait
briefly.

The state says which keys these are, and until when (pubsub/group_state/reservations.py). A write
waits on the node that received it, before it is proposed, so no client sees an error. Later writes
of its connection to the same keys, topics or queues wait behind it, and all others pass.

While no key is reserved in this way, nothing calls this module (`is_on`).

For a client's write, the proposer asks `must_wait` and then calls `delay`, which proposes the write
when the reservation ends or its own time is running out. The node's own operations call `wait`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final

import msgpack
import trio

from cluster.core.machine.nesting import contents, inner_lists
from cluster.core.server.caller import Caller, Callers
from cluster.core.server.node import ServedNode
from pubsub.group_state import group_settings, reservations
from pubsub.group_state.group_tables import load_group
from tremula.requests import REQUESTS
from tremula.values import read_sets

_TIMEOUT_SHARE: Final = 2 / 3  # the rest is left for the commit
_LEASE_SHARE: Final = 1 / 4  # a worker extends no lease while its outcomes wait


@dataclass
class _Write:
    """What some requests write."""

    targets: set[str] = field(default_factory=set)  # keys, topics and queues
    keys: set[str] = field(default_factory=set)
    wait_s_max: float = inf


@dataclass
class _Waiting:
    """The delayed requests of one connection, which continue together."""

    write: _Write = field(default_factory=_Write)
    resumes: list[Callable[[], None]] = field(default_factory=list)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class WriteDelays:
    """The delayed writes of a node."""

    def __init__(self, node: ServedNode, callers: Callers, start_task: Callable[..., None]) -> None:
        self.is_on = False
        self._node = node
        self._callers = callers
        self._start_task = start_task
        self._waiting: dict[Caller, _Waiting] = {}
        self._changed = trio.Event()
        self._until_ms = 0  # of the last delay, on the elapsed clock

    def refresh(self) -> None:
        """Follow the reservations after entries were applied. Hot path."""
        self._until_ms = reservations.last_delay_ms(self._node.machine.connection)
        if self.is_on:
            self._changed.set()
            self._changed = trio.Event()
        self._update()

    def _update(self) -> None:
        is_delaying = self._until_ms > 0 and self._until_ms > self._node.elapsed_ms()
        self.is_on = is_delaying or bool(self._waiting)

    def must_wait(self, caller: Caller, name: str, args: list[Any]) -> bool:
        """Return whether a client's request has to be delayed."""
        self._update()
        write, earlier = self._describe(name, args), self._waiting.get(caller)
        if earlier is not None and not earlier.write.targets.isdisjoint(write.targets):
            return True
        return self._left_s(write) > 0

    def delay(
        self, caller: Caller, request_id: int, name: str, args: list[Any], go: Callable[[], None]
    ) -> None:
        """Call `go` once a request that must wait may be proposed, and in time for its response."""
        if (waiting := self._waiting.get(caller)) is None:
            waiting = self._waiting[caller] = _Waiting()
            self._start_task(self._resume, caller, waiting)
        self.is_on = True
        write = self._describe(name, args)
        waiting.write.targets |= write.targets
        waiting.write.keys |= write.keys
        waiting.resumes.append(go)
        now = trio.current_time()
        timeout_s = caller.pending.get(request_id, (now, 0))[0] - now
        wait_s = min(timeout_s * _TIMEOUT_SHARE, write.wait_s_max, self._left_s(write) or inf)
        caller.update_inflight_bytes()
        if 2 * self._callers.inflight_bytes > self._callers.limits.inflight_bytes_max:
            wait_s = 0  # waiting requests must not make the node refuse others
        waiting.scope.deadline = min(waiting.scope.deadline, now + wait_s)

    async def wait(self, name: str, arguments: Sequence[object]) -> None:
        """Wait until the node may propose an operation of its handlers or jobs."""
        self._update()
        if self.is_on and REQUESTS[name].nests == "effects":
            write = self._describe(name, msgpack.unpackb(msgpack.packb(arguments)))
            with trio.move_on_after(min(self._left_s(write), write.wait_s_max)):
                await self._wait_released(write)

    async def _resume(self, caller: Caller, waiting: _Waiting) -> None:
        with waiting.scope:
            await self._wait_released(waiting.write)
        del self._waiting[caller]
        self._update()
        for resume in waiting.resumes:
            resume()
        self._callers.flush()

    async def _wait_released(self, write: _Write) -> None:
        while self._left_s(write) > 0:
            await self._changed.wait()

    def _left_s(self, write: _Write) -> float:
        """Return for how many more seconds any of the written keys is reserved."""
        connection, now_ms = self._node.machine.connection, self._node.elapsed_ms()
        found = (reservations.holders(connection, key, now_ms) for key in write.keys)
        ends = [holder.delay_until_ms for holders in found for holder in holders]
        return max(0, max(ends, default=0) - now_ms) / 1000

    def _describe(self, name: str, args: list[Any]) -> _Write:
        """Collect what a request writes, and how long the leases of its group let it wait."""
        write, connection = _Write(), self._node.machine.connection
        if REQUESTS[name].nests == "effects" and args:
            if (group := load_group(connection, args[0])) is None:
                return write
            lease_s = group_settings.load(connection, group.id).lease_ms / 1000
            write.wait_s_max = lease_s * _LEASE_SHARE
        for operation, arguments in _plain_operations(name, args):
            if arguments and type(arguments[0]) is str:
                write.targets.add(arguments[0])
                if operation in read_sets.KEY_WRITES:
                    write.keys.add(arguments[0])
        return write


def _plain_operations(name: str, args: list[Any]) -> Iterator[tuple[str, list[Any]]]:
    """Yield the operations of a request that may be delayed.

    Those with a `kv.check` are left out, because they may be the transaction that holds the
    reservation. In `group.settle` that is decided for each event's effects, and in any other
    request for the whole.
    """
    parts = [args]
    if name == "group.settle":
        parts = [[*args[:3], [unit]] for unit in inner_lists(args[3:4])]
    for part in parts:
        operations = list(_operations(name, part))
        if all(operation != read_sets.CHECK for operation, _ in operations):
            yield from operations


def _operations(name: object, args: object) -> Iterator[tuple[str, list[Any]]]:
    """Yield the innermost operations of a request, which has not been validated."""
    row = REQUESTS.get(name) if type(name) is str else None
    if row is None or type(args) is not list:
        return
    if not row.nests or row.nests == "schedule":  # that writes later
        yield row.name, args
        return
    for inner, arguments in contents(row, args):
        yield from _operations(inner, arguments)
