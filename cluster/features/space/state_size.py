"""Warn before the state outgrows the supported size, and name its largest part.

The parts are estimated in the background, so that neither `doctor` nor a scrape waits for the disk.
In a small state they are estimated only after a scrape.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final

import apsw
import trio

from cluster.core.machine.corruption import CorruptState
from cluster.core.metrics.registry import Values
from cluster.core.node.node import Node
from cluster.core.raft.log import StorageFailed
from cluster.core.server.reads import read_in_thread
from cluster.core.storage.throttle import REST_FACTOR, REST_S_MAX
from cluster.core.system.blocking import cancellation_check
from cluster.core.system.findings import Finding
from cluster.features.space.parts import OTHER, Estimate, estimate_parts
from tremula.errors import Overloaded
from tremula.values.units import format_size

SUPPORTED_BYTES: Final = 5_000_000_000
WARNING_BYTES: Final = 3_500_000_000
"""A state that grows to the supported size in four weeks then has eight days left."""
ESTIMATE_TTL_S: Final = 600.0
ESTIMATE_SHARE: Final = 20  # an estimate also expires if the total changes by 1/n
FAILURE_PAUSE_S: Final = 60.0

REMEDIES: Final = {
    "keys": "Delete keys or give them a TTL, and keep large values in an object store.",
    "key_history": "Lower history_max_bytes or history_max_age in [etcd] on all nodes.",
    "events": "Keep fewer events, with `cluster retention set PATTERN --max-age AGE` or a lower "
    "`cluster retention cap --max-bytes SIZE`.",
    "delayed_events": "Cancel delayed events and timers, or make their payloads smaller.",
    "jobs": "Keep fewer finished jobs with `cluster queue set QUEUE --keep AGE` or `cluster "
    "retention jobs`, and run or cancel the others that `cluster queue list` shows.",
    "workflows": "Keep fewer finished runs with `cluster queue set QUEUE --keep AGE`, `cluster "
    "retention jobs` and the workflow's `unique`, and make the results of steps smaller.",
    "dead_letters": "Remove them with `cluster dlq redrive` or `cluster dlq purge`.",
    OTHER: "Remove the groups and webhooks that you no longer use, or lower idempotency_window.",
}
_DETAILS: Final = "`cluster usage` shows what takes the space."


class StateSize:
    """The size of one node's state."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._estimate = Estimate({}, 0)
        self._expires_at = -inf
        self._paused_until = -inf
        self._was_scraped = False  # since the last estimate

    def poll(self) -> None:
        """Start a new estimate if one is needed, and the last one is out of date."""
        used, now = self._used_bytes(), trio.current_time()
        if now < self._paused_until or not (self._was_scraped or used >= WARNING_BYTES):
            return
        has_changed = abs(used - self._estimate.used_bytes) > used // ESTIMATE_SHARE
        if has_changed or now >= self._expires_at:
            assert self._node.storage is not None, "it is polled while the state is open"
            self._was_scraped, self._paused_until = False, inf
            self._node.storage.start_task(self._renew)

    def sample(self) -> Values:
        """Return the last estimate for a scrape."""
        self._was_scraped = True
        return {(part,): size for part, size in self._estimate.parts.items()}

    def findings(self) -> Iterator[Finding]:
        """Report the size to `cluster doctor`. It is never a problem: no limit is enforced."""
        used = self._used_bytes()
        text = (
            f"the state uses {format_size(used)}, {used / SUPPORTED_BYTES:.0%} of the supported "
            f"{SUPPORTED_BYTES / 1e9:g} GB"
        )
        if used < WARNING_BYTES:
            yield Finding("state", "ok", text)
        elif not self._estimate.parts:
            yield Finding("state", "warning", f"{text}; its parts are being measured", _DETAILS)
        else:
            part, size = max(self._estimate.parts.items(), key=lambda item: item[1])
            name = part.replace("_", " ")
            text += f"; its largest part is {name}, with about {format_size(size)}"
            yield Finding("state", "warning", text, f"{REMEDIES[part]} {_DETAILS}")

    def _used_bytes(self) -> int:
        return self._node.disk_space.state_bytes - self._node.disk_space.reusable_bytes

    async def _renew(self) -> None:
        """Estimate the parts, and then pause. After a failure, the previous estimate stays."""
        node, began = self._node, trio.current_time()
        async with cancellation_check() as check:
            estimate = partial(estimate_parts, on_page=_Pacer(check).rest)
            try:
                self._estimate = await read_in_thread(node, estimate)
            except (Overloaded, StorageFailed, CorruptState, apsw.Error) as error:
                if not node.replica.contain_damage(error):
                    node.log.warning("the parts of the state were not measured", reason=str(error))
                self._paused_until = trio.current_time() + FAILURE_PAUSE_S
            else:
                now = trio.current_time()
                self._expires_at = now + ESTIMATE_TTL_S
                self._paused_until = now + (now - began)


class _Pacer:
    """Makes a thread rest between two pages, also without load, unlike a backup's `Throttle`.

    Reading a page holds the GIL, even while it waits for the disk.
    """

    def __init__(self, check_cancelled: Callable[[], None]) -> None:
        self._check_cancelled = check_cancelled
        self._step_began: float | None = None

    def rest(self) -> None:
        self._check_cancelled()
        if self._step_began is not None:
            time.sleep(min(REST_FACTOR * (time.monotonic() - self._step_began), REST_S_MAX))
        self._step_began = time.monotonic()
