"""Select and start the jobs that one fetch of a worker leases.

Ready jobs are dispatched by priority, and then by *turn*, a number that makes tenants alternate
(`fairness`). Every tenth job is taken from the lowest priority, so that those do not starve.

Jobs with the same *order key* run one at a time: the column `leads` marks the job that has the key,
also between its retries. A *limit key* allows `limit_jobs` at a time. They are counted from their
rows, so no counter can drift. A claim *holds* a blocked job, so that later claims need not read it,
until `holds.release_keys` makes it ready.
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from pubsub.apply import Apply
from pubsub.group_state import (
    conflict_queues,
    deadlines,
    debounce_order,
    holds,
    rates,
)
from pubsub.group_state.competing_tables import PendingFields
from pubsub.group_state.worker_limits import WorkerLimits
from tremula.jobs.states import HELD, READY, RUNNING
from tremula.limits.events import INTEGER_MAX, JOBS_SCANNED_MAX

LOWEST_FIRST_EVERY: Final = 10
"""One in this many jobs is taken from the lowest priority that has any."""
INTERLEAVED_SINCE: Final = 11  # entry version
WOKEN_IN_ORDER_SINCE: Final = 13
"""Before this entry version, the rest of a batch overtook a job that its claim had woken."""
_HOLD_COST: Final = 3  # holding or waking a job takes as long as scanning this many
_KEYED: Final = ""
"""Replaces the order key of a leased event, to mark a job that other jobs may be waiting for."""


class Claim:
    """One pass over the ready jobs of a queue, for one worker."""

    __slots__ = (
        "_apply", "_bytes_left", "_claimed", "_events", "_group_id", "_is_outdated", "_jobs_left",
        "_queue", "_rows_max", "_worker", "examined",
    )  # fmt: skip

    def __init__(
        self,
        apply: Apply,
        group_id: int,
        queue: str,
        worker: WorkerLimits,
        claimed: int,
        examined: int,
    ) -> None:
        """`claimed` counts the jobs that the queue has ever dispatched, and `examined` those that
        this operation has scanned, which bounds its time."""
        self._apply = apply
        self._group_id = group_id
        self._queue = queue
        self._worker = worker
        self._claimed = claimed
        self.examined = examined
        self._events: list[PendingFields] = []
        self._jobs_left = 0
        self._bytes_left = 0
        self._rows_max = 0  # read by one query
        self._is_outdated = False  # a job woke, and may be ahead of the rows that were read

    def take(self, jobs_max: int, bytes_max: int) -> list[PendingFields]:
        """Start jobs, and return them. The first job may exceed `bytes_max`. Call this once."""
        self._jobs_left = self._rows_max = jobs_max
        self._bytes_left = bytes_max
        if jobs_max > 0:
            self._claim_interleaved()
            while self._is_outdated:
                # More jobs may wake, and each would waste the rest of a large read.
                self._is_outdated, self._rows_max = False, 1
                self.examined += _HOLD_COST
                self._claim_interleaved()
        return self._events

    def _claim_interleaved(self) -> None:
        """Claim a batch in the order in which single claims would return its jobs."""
        if self._apply.version < INTERLEAVED_SINCE:
            self._claim_lowest_first()
            return
        highest = next(self._priorities(), None)
        if highest is not None and highest == next(self._priorities(is_reversed=True)):
            self._claim_from([highest], 0)  # the usual case needs few queries
        # Alternate between up to nine jobs from the highest priorities and one from the lowest.
        # `leave` is how many are still wanted after a step. A step that falls short ends the loop.
        leave = self._jobs_left
        while 0 < self._jobs_left == leave and not self._is_outdated:
            until_lowest = -(self._claimed + len(self._events) + 1) % LOWEST_FIRST_EVERY
            leave = max(0, leave - (until_lowest or 1))
            self._claim_from(self._priorities(is_reversed=not until_lowest), leave)

    def _priorities(self, *, is_reversed: bool = False) -> Iterator[int]:
        """Yield the ranks that have ready jobs, from the highest priority."""
        first, beyond = ("max", "<") if is_reversed else ("min", ">")
        rank = INTEGER_MAX if is_reversed else -INTEGER_MAX
        query = (
            f"SELECT {first}(priority) FROM jobs"
            f" WHERE group_id = ? AND state = {READY} AND priority {beyond} ?"
        )
        while (
            rank := self._apply.connection.execute(query, (self._group_id, rank)).get
        ) is not None:
            yield rank

    def _claim_from(self, priorities: Iterable[int], leave: int) -> None:
        """Claim in this order of priorities until only `leave` more are wanted. Hot path."""
        execute = self._apply.connection.execute
        for priority in priorities:
            while self._jobs_left > leave and self.examined < JOBS_SCANNED_MAX:
                count = min(self._jobs_left - leave, self._rows_max)
                rows: list[Any] = execute(
                    "SELECT id, attempt, size_bytes, order_key, limit_key, limit_jobs, name,"
                    " coalesce(ready_ms, submitted_ms),"
                    " CASE WHEN (SELECT cancel_ms FROM job_deadlines AS d"
                    f"  WHERE d.id = jobs.id AND kind = {deadlines.EXPIRY}) <= ? THEN 'expired'"
                    "  WHEN id IN (SELECT id FROM job_rates) THEN 'rate' END,"
                    f" {debounce_order.IS_DEBOUNCED}, {conflict_queues.IS_MEMBER}"
                    " FROM jobs LEFT JOIN job_ready_times USING(id)"
                    f" WHERE group_id = ? AND state = {READY} AND priority = ?"
                    " ORDER BY turn, id LIMIT ?",
                    (self._apply.steady_ms, self._group_id, priority, count),
                ).fetchall()
                if not rows:
                    break
                self.examined += len(rows)
                self._claim_some(rows)
                if self._is_outdated:
                    return
            if self._jobs_left <= leave:
                return

    def _claim_some(self, rows: list[Any]) -> None:
        """Start each of these jobs, or hold it if something blocks it.

        The column `check` is "expired", "rate" if the job has its own rate limit, or None.
        """
        plain: list[tuple[int, int]] = []  # jobs without keys, which start in one statement
        now_ms = self._apply.wall_ms
        for *row, is_debounced, has_conflicted in rows:
            job_id, attempt, size_bytes, order_key, limit_key, limit, name, ready_ms, check = row
            if self._is_outdated:
                break
            if size_bytes > self._bytes_left and self._events:
                self._jobs_left = 0
                break
            if check == "expired":
                self._hold_expired(job_id)
                self._pass_on_keys(order_key, limit_key)
                continue
            if is_debounced and debounce_order.hold_if_behind(self._apply, job_id):
                self._pass_on_keys(order_key, limit_key)
                self.examined += _HOLD_COST
                continue
            keyed = None
            if order_key is not None or limit_key is not None:
                blocking_key = self._blocking_key(job_id, order_key, limit_key, limit)
                if blocking_key is not None:
                    self._hold(job_id, blocking_key, limit_key)
                    continue
                keyed = _KEYED
            if self._worker.free and (function := self._worker.blocking_key(name)):
                self._hold(job_id, function, limit_key)
                rates.withdraw(self._apply, job_id)  # another function may share its rate
                continue
            if check == "rate" and not rates.charge_or_hold(self._apply, job_id):
                self._pass_on_keys(None, limit_key)
                self.examined += _HOLD_COST
                continue
            if keyed is None:
                plain.append((now_ms, job_id))
            else:
                self._start([(now_ms, job_id)])
            self._events.append((job_id, attempt + 1, size_bytes, keyed))
            self._jobs_left -= 1
            self._bytes_left -= size_bytes
            if has_conflicted:
                conflict_queues.on_running(self._apply, job_id)
            if self._worker.free:
                self._worker.take(name)
            self._apply.job_statistics.record_start(self._queue, name, ready_ms, now_ms)
        self._start(plain)

    def _start(self, jobs: list[tuple[int, int]]) -> None:
        self._apply.connection.executemany(
            f"UPDATE jobs SET state = {RUNNING}, attempt = attempt + 1, leads = 1, started_ms = ?"
            " WHERE id = ?",
            jobs,
        )

    def _blocking_key(
        self, job_id: int, order_key: str | None, limit_key: str | None, limit_jobs: int
    ) -> str | None:
        """Return the key that blocks a job, or None."""
        execute = self._apply.connection.execute
        if (
            order_key is not None
            and execute(
                "SELECT 1 FROM jobs WHERE group_id = ? AND order_key = ? AND leads = 1 AND id != ?",
                (self._group_id, order_key, job_id),
            ).get
        ):
            return holds.ORDER_KEY + order_key
        if limit_key is not None and self._slots_taken(job_id, limit_key) >= limit_jobs:
            return holds.LIMIT_KEY + limit_key
        return None

    def _slots_taken(self, job_id: int, limit_key: str) -> int:
        """Count the jobs that compete with a job for its concurrency key."""
        execute = self._apply.connection.execute
        query = (
            f"SELECT count(*) FROM jobs WHERE group_id = ? AND limit_key = ? AND state = {RUNNING}"
        )
        if self._apply.jobs.keeps_slot(job_id, limit_key):
            if execute("SELECT started_ms NOT NULL FROM jobs WHERE id = ?", (job_id,)).get:
                return 0  # it has its slot
            # Entry version 11 may have held a started job, which needs another one's end to wake.
            query = (
                "SELECT count(*) FROM jobs INDEXED BY jobs_started WHERE group_id = ?"
                " AND limit_key = ? AND started_ms NOT NULL AND ended_ms IS NULL"
                f" AND (state != {HELD} OR held_by GLOB '{holds.FUNCTION}*')"
            )
        return int(execute(query, (self._group_id, limit_key)).get)

    def _hold(self, job_id: int, key: str, limit_key: str | None) -> None:
        """Hold a job for `key`. It leads its order key, unless that is what blocks it."""
        self._apply.connection.execute(
            "UPDATE jobs SET state = ?, held_by = ?, leads = ? WHERE id = ?",
            (HELD, key, key[0] != holds.ORDER_KEY, job_id),
        )
        if limit_key is not None and key[0] != holds.LIMIT_KEY:
            self._pass_on_keys(None, limit_key)

    def _hold_expired(self, job_id: int) -> None:
        """Set a job aside until the timer cancels it. After an outage, a claim can come first."""
        self._apply.connection.execute(
            "UPDATE jobs SET state = ?, held_by = ? WHERE id = ?", (HELD, holds.EXPIRED, job_id)
        )

    def _pass_on_keys(self, order_key: str | None, limit_key: str | None) -> None:
        """Release the keys that a job cannot use, because this claim has held it."""
        has_woken = holds.release_keys(self._apply, self._group_id, order_key, limit_key)
        if self._apply.version >= WOKEN_IN_ORDER_SINCE:
            self._is_outdated |= has_woken

    def _claim_lowest_first(self) -> None:
        """Before entry version 11, a batch started with its share of the lowest priority."""
        total = self._claimed + self._jobs_left
        from_lowest = total // LOWEST_FIRST_EVERY - self._claimed // LOWEST_FIRST_EVERY
        self._claim_from(self._priorities(is_reversed=True), self._jobs_left - from_lowest)
        self._claim_from(self._priorities(), 0)
