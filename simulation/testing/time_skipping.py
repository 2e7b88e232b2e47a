"""Skip the idle time between timers, for `Cluster.advance` (docs/adr/0067-time-skipping.md).

A jump is a suspend of all machines. It moves the steady and wall clocks, but neither trio's clock
nor the elapsed clock, so no heartbeat is missed and no session expires. The timers that users
expect to fire on those two clocks are moved separately.

The cluster's *steady clock* follows real time, and drives TTLs, delays and schedules. Its *elapsed
clock* runs only while a leader is running, and drives leases and redeliveries. The extra operation
`SKIP` moves those deadlines in the replicated state, and `skipped_ms` moves the hook service's
timers.

`TimeSkipper.advance` repeats three steps: simulate until the cluster is idle, find the next timer,
and jump to just before it.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import trio

from cluster.core.machine.registry import OPERATIONS, RegisteredOperation
from cluster.core.node.hooks.port import HookPort
from cluster.core.node.node import Node
from cluster.core.node.timers import POLL_INTERVAL_S, all_timers
from hooks.execution.service import HookService
from hooks.ports import Unavailable
from pubsub.apply import Apply
from pubsub.group_state.queue import next_start_ms
from simulation.node.machine import ProcessKilled
from simulation.testing.run import POLL_S, ScenarioRun
from tremula.limits.events import MESSAGE_ID_WINDOW_MS

SKIP: Final = "time.skip"
RECOVERY_S: Final = 15.0
"""Simulated in full after a fault, so that elections end and the sessions of its victims expire."""
# Selects the leases that no live client keeps renewing.
_ABANDONED: Final = "id NOT IN (SELECT value FROM json_each(:renewed))"
_SKIP_SQL: Final = f"""
UPDATE leases SET deadline_ms = deadline_ms - :ms WHERE {_ABANDONED};
UPDATE competing_waiting SET due_ms = due_ms - :ms;
UPDATE job_queues SET full_us = max(0, full_us - :ms * 1000);
UPDATE message_ids SET elapsed_ms = elapsed_ms - :ms;
DELETE FROM message_ids WHERE elapsed_ms <= :forgotten_ms;
"""


def _skip(apply: Apply, ms: int, renewed: str) -> int:
    """Bring forward the times on the elapsed clock that no live client would have renewed."""
    forgotten_ms = apply.elapsed_ms - MESSAGE_ID_WINDOW_MS
    values: dict[str, str | int] = {"ms": ms, "renewed": renewed, "forgotten_ms": forgotten_ms}
    apply.connection.execute(_SKIP_SQL, values)
    return 0


@contextmanager
def skip_operation() -> Iterator[None]:
    """Give the nodes that start in this block an operation that real nodes do not have."""
    OPERATIONS[SKIP] = RegisteredOperation(_skip, 2, 2)  # it takes exactly two arguments
    try:
        yield
    finally:
        del OPERATIONS[SKIP]


class TimeSkipper:
    """Simulates a run while something happens, and otherwise jumps to the next timer."""

    def __init__(self, run: ScenarioRun) -> None:
        self._run = run
        self._timers = [timer for timer in all_timers() if timer.is_steady]
        # The time that a node needs to notice something and to commit an operation about it.
        self._reaction_s = POLL_INTERVAL_S + 3 * sum(run.options.latency_s + run.options.fsync_s)

    async def advance(self, seconds: float) -> None:
        """Let this much time pass. Work in progress at either end may first finish."""
        run = self._run
        await self._wait_until_idle(seconds / 10)
        end_s = run.now + seconds
        while run.now < end_s:
            began_s = trio.current_time()
            if not await self._wait_until_idle(end_s - run.now):
                break
            ms = min([int((end_s - run.now) * 1000), *self._due_in_ms()])
            ms -= int(self._reaction_s * 1000)  # the jump itself takes time
            if ms > 0 and await self._jump(ms):
                await trio.sleep(self._reaction_s)
                run.time_limit.deadline += trio.current_time() - began_s
        await self._wait_until_idle(seconds / 10)

    async def _wait_until_idle(self, within_s: float) -> bool:
        run = self._run
        with trio.move_on_after(within_s):
            since_s, seen = trio.current_time(), len(run.log)
            while trio.current_time() < since_s + 2 * self._reaction_s:
                await trio.sleep(POLL_S)
                if seen != len(run.log) or self._is_busy():
                    since_s, seen = trio.current_time(), len(run.log)
            return True
        return False

    def _is_busy(self) -> bool:
        """Return whether a recovery, an election, a leased job or a handler is in progress."""
        if trio.current_time() < self._run.last_fault_s() + RECOVERY_S:
            return True
        if (leader := self._leader()) is None:
            return 2 * len(self._services()) > len(self._run.names) and not self._run.site.links.cut
        return bool(leader.machine.connection.execute("SELECT 1 FROM competing_leases").get) or any(
            service.in_flight or not all(lane.progress.is_settled for lane in service.lanes)
            for service in self._services()
        )

    def _due_in_ms(self) -> Iterator[int]:
        """Yield the time until the next timer of each kind."""
        leader = self._leader()
        if leader is None or (stamps := leader.clocks.stamps()) is None:
            return
        steady_ms, elapsed_ms = stamps
        connection = leader.machine.connection
        for timer in self._timers:
            if (due_ms := timer.next_ms(connection)) is not None:
                yield due_ms - steady_ms
        for service in self._services():
            now_ms = service.port.monotonic_ms()
            yield from (due - now_ms for work in service.works if (due := work.due_ms(now_ms)))
        rows: list[Any] = connection.execute(
            f"SELECT deadline_ms FROM leases WHERE {_ABANDONED}"
            " UNION SELECT due_ms FROM competing_waiting WHERE due_ms IS NOT NULL",
            {"renewed": json.dumps(self._run.renewed_leases())},
        ).fetchall()
        rates: list[Any] = connection.execute(
            "SELECT rate_jobs, rate_ms, full_us FROM job_queues WHERE rate_ms"
        ).fetchall()
        for due_ms in [*(row[0] for row in rows), *(next_start_ms(*rate) for rate in rates)]:
            if due_ms > elapsed_ms - self._reaction_s * 2000:  # otherwise it waits for a consumer
                yield due_ms - elapsed_ms

    async def _jump(self, ms: int) -> bool:
        """Move all clocks, unless the leader fails meanwhile."""
        run = self._run
        if (leader := self._leader()) is not None:
            try:
                with run.site.scheduler.on_host(leader.name):
                    await leader.client.submit(SKIP, [ms, json.dumps(run.renewed_leases())])
            except Unavailable, ProcessKilled:
                return False
        run.observer.true_time.slept_ms += ms
        run.skipped_s += ms / 1000
        run.record("test", f"skips to {run.now:.3f} s")
        for service in self._services():
            assert isinstance(service.port, HookPort), "these are production nodes"
            service.port.skipped_ms += ms
            service.wake()
        return True

    def _leader(self) -> Node | None:
        machine = self._run.leader()
        return None if machine is None else machine.node

    def _services(self) -> list[HookService]:
        nodes = [each.node for each in self._run.machines.values() if each.is_connected]
        services = [node.hooks.runtime.service for node in nodes if node and node.hooks]
        return [service for service in services if service is not None]
