"""Warn of timers that a deploy leaves without a function, and of cancellations that miss.

Each node writes these warnings to its log. A worker also gets those about its own handlers.
"""

from collections.abc import Callable, Sequence
from typing import Final

import apsw
import trio

from cluster.core.node.node import Node
from cluster.core.server import Server
from cluster.core.server.reads import read_in_thread
from cluster.core.system.terminal import count_of
from cluster.features.handlers.timers import MissedCancel, MissedCancels
from cluster.features.stuck.timer_states import TimerStates, outdated_owners
from hooks.configuration.definition import HandlerDefinition, group_name, handler_of
from hooks.replicated import callable_hooks, registrations, worker_hooks
from pubsub.group_state import timer_table
from tremula.errors import Overloaded

_SETTLE_S: Final = 1.0  # a worker deploys its hooks one by one, and a later one may take the timers
_LEFT_OUT: Final = (
    "its timers wait, because no worker has this hook any more: deploy it again, or delete"
    " them with `cluster hook forget {}`"
)


class NodeTimerWarnings:
    """Logs the warnings about all handlers."""

    def __init__(
        self, node: Node, server: Server, tell_workers: Callable[[MissedCancel], None]
    ) -> None:
        self._node = node
        self._server = server
        self._tell_workers = tell_workers
        self._deploys = _DeployWatch(node)
        self._is_reviewing = False
        self._missed: set[tuple[str, str]] = set()  # the pairs of handlers since the last deploy

    def applied(self) -> None:
        """Check what the applied entries have done. Hot path."""
        node = self._node
        if not self._is_reviewing and self._deploys.has_changed():
            self._missed.clear()
            handlers = _handlers_with_timers(node.machine.connection)
            if self._deploys.affected(handlers):
                self._is_reviewing = True
                self._server.start_task(self._review)
        misses = node.machine.states[MissedCancels]
        while misses:
            miss = misses.popleft()
            self._tell_workers(miss)
            if (miss.handler, miss.other) not in self._missed:
                self._missed.add((miss.handler, miss.other))
                node.log.warning(miss.text, handler=miss.handler)

    async def _review(self) -> None:
        await trio.sleep(_SETTLE_S)
        try:
            handlers = _handlers_with_timers(self._node.machine.connection)
            for handler, text in await self._deploys.new_warnings(handlers):
                self._node.log.warning(text, handler=handler)
        except Exception as error:  # a report must not stop the node
            self._server.contain_fault("counting timers", error)
        self._is_reviewing = False
        self.applied()


class WorkerTimerWarnings:
    """Finds the warnings about a worker's handlers, and about those that its code had before."""

    def __init__(self, node: Node, owner: str, handlers: Sequence[HandlerDefinition]) -> None:
        self._node = node
        self._owner = owner
        self._names = {each.name for each in handlers}
        self._modules = {each.defined_in for each in handlers if each.defined_in}
        self._deploys = _DeployWatch(node)
        # A hook that is deleted from a module stays registered, and only loses its workers.
        self._left_out = [name for name in self._owned() if self._is_left_out(name)]

    async def poll(self) -> list[tuple[str, str]]:
        """Return the new warnings, each with its handler."""
        connection = self._node.machine.connection
        warnings = []
        for name in list(self._left_out):
            if not worker_hooks.has_workers(connection, name):
                self._left_out.remove(name)
                has_timers = timer_table.patterns_in_use(connection, group_name(name))
                if has_timers and self._is_left_out(name):
                    warnings.append((name, _LEFT_OUT.format(name)))
        if self._deploys.has_changed():
            own = [
                name
                for name in self._owned()
                if self._names.intersection(callable_hooks.current_names(connection, name))
            ]
            warnings += await self._deploys.new_warnings(own)
        return warnings

    def _owned(self) -> list[str]:
        connection = self._node.machine.connection
        names = _handlers_with_timers(connection)
        return [name for name in names if worker_hooks.owner_of(connection, name) == self._owner]

    def _is_left_out(self, name: str) -> bool:
        found = registrations.load(self._node.machine.connection, [name]).get(name)
        if found is None or found.removed or name in self._names:
            return False
        return found.policy.get("defined_in") in self._modules


class _DeployWatch:
    """Reports the timers that have no function, once for each change of a handler's policy."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._change_count: int | None = None
        self._reviewed: dict[str, object] = {}  # the stored row of each affected handler

    def has_changed(self) -> bool:
        """Return whether any handler has changed since the last call."""
        before = self._change_count
        self._change_count = registrations.change_count(self._node.machine.connection)
        return self._change_count != before

    def affected(self, handlers: Sequence[str]) -> dict[str, object]:
        """Return the handlers whose timers have to be counted, with their stored rows."""
        connection = self._node.machine.connection
        rows = {
            name: registrations.find(connection, name)
            for name in handlers
            if outdated_owners(connection, name)
        }
        self._reviewed = {
            name: row for name, row in self._reviewed.items() if rows.get(name) == row
        }
        return {name: row for name, row in rows.items() if name not in self._reviewed}

    async def new_warnings(self, handlers: Sequence[str]) -> list[tuple[str, str]]:
        affected = self.affected(handlers)
        if not affected:
            return []

        def count(reader: apsw.Connection) -> dict[str, int]:
            states = TimerStates(self._node, reader)
            return {name: states.count_stuck(name)["no_function"] for name in affected}

        try:
            counts = await read_in_thread(self._node, count)
        except Overloaded:
            self._change_count = None  # try again
            return []
        self._reviewed |= affected
        return [(name, _removal_text(name, found)) for name, found in counts.items() if found]


def _removal_text(handler: str, count: int) -> str:
    return (
        f"a deploy has removed the function of {count_of(count, 'timer')}: deploy it again, or run"
        f" `cluster hook cancel-timers {handler} --stuck`"
    )


def _handlers_with_timers(connection: apsw.Connection) -> list[str]:
    query = "SELECT DISTINCT group_name FROM timer_owners WHERE group_name NOT NULL ORDER BY 1"
    return list(filter(None, (handler_of(group) for (group,) in connection.execute(query))))
