"""Rate limits by tenant or key: the job option `rate` (docs/adr/0075).

The jobs of a queue with the same rate and rate key share a token bucket, and each start takes a
token. Due jobs stand in the bucket's line, and only as many as it has tokens are admitted to the
ready jobs. The others are held, where no claim reads them, until `job.due` admits them.

A *claim* is a worker's request for jobs. `job.due` is the operation that the leader proposes when a
stored due time has come. A bucket stores no token count, only the time `full_us` at which it is
full again. Taking a token moves that time forward by one interval.

The queue calls `admit_or_hold` when a job becomes due, and `charge_or_hold` when a claim is about
to start it. Only the second takes a token. `job.due` calls `admit_due`.
"""

from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state import fairness, holds
from tremula.jobs.states import HELD, READY
from tremula.limits.events import INTEGER_MAX

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_rates(
    id INTEGER PRIMARY KEY,
    bucket TEXT NOT NULL,            -- its name, made of the rate and the rate key
    rate_jobs INTEGER NOT NULL,
    rate_ms INTEGER NOT NULL,
    group_id INTEGER,                -- this and the rest: NULL unless the job is in the line
    is_admitted INTEGER,
    rank INTEGER                     -- the order of the line; ties go by id
) STRICT;
CREATE INDEX IF NOT EXISTS job_rate_lines ON job_rates(group_id, bucket, is_admitted, rank, id)
    WHERE group_id IS NOT NULL;
CREATE TRIGGER IF NOT EXISTS job_rates_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM job_rates WHERE id = old.id;
END;
CREATE TABLE IF NOT EXISTS job_buckets(
    group_id INTEGER NOT NULL,
    bucket TEXT NOT NULL,            -- a bucket without a row is full, and holds no job
    rate_jobs INTEGER NOT NULL,
    rate_ms INTEGER NOT NULL,
    full_us INTEGER NOT NULL,        -- when it has all of its tokens again, on the steady clock
    due_ms INTEGER,                  -- when to admit jobs or delete it; NULL: after the next start
    PRIMARY KEY(group_id, bucket)
) STRICT, WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS job_buckets_by_due ON job_buckets(due_ms) WHERE due_ms IS NOT NULL;
"""
_LINE: Final = "job_rates WHERE group_id = ? AND bucket = ? AND is_admitted = ?"
# A line is ordered by priority. But a retry with a concurrency key goes first: it may still occupy
# the slot for which the other jobs wait.
_RANK: Final = f"iif(limit_key NOT NULL AND started_ms NOT NULL, -{INTEGER_MAX}, priority)"


class _Place(NamedTuple):
    """A position in a line."""

    rank: int
    job_id: int


class _Bucket:
    """A token bucket and its line during one operation."""

    def __init__(
        self, apply: Apply, group_id: int, name: str, rate_jobs: int, rate_ms: int, full_us: int
    ) -> None:
        self._apply = apply
        self._execute = apply.connection.execute
        self._group_id = group_id
        self._name = name
        self._key = (group_id, name)
        self._rate_jobs = rate_jobs
        self._rate_ms = rate_ms
        self._interval_us = -(-rate_ms * 1000 // rate_jobs)  # the time for one token, rounded up
        self._now_us = apply.steady_ms * 1000
        self._full_us = max(full_us, self._now_us)

    @property
    def tokens(self) -> int:
        return self._rate_jobs + (self._now_us - self._full_us) // self._interval_us

    def has_token_for(self, place: _Place) -> bool:
        """Check whether a token is left after all jobs that are ahead in the line."""
        if any(first < place for first in self._first_held(1)):
            return False
        return self._admitted_before(place) < self.tokens

    def take_token(self) -> None:
        self._full_us += self._interval_us
        self.wake()

    def return_token(self) -> None:
        self._full_us = max(self._now_us, self._full_us - self._interval_us)
        self.wake()

    def add_to_line(self, place: _Place, *, is_admitted: bool) -> None:
        self._execute(
            "UPDATE job_rates SET group_id = ?, is_admitted = ?, rank = ? WHERE id = ?",
            (self._group_id, is_admitted, *place),
        )

    def hold(self, place: _Place) -> None:
        """Make a job wait for a token. Later jobs with its order key stay behind it (`leads`)."""
        self.add_to_line(place, is_admitted=False)
        self._execute(
            "UPDATE jobs SET state = ?, held_by = ?, due_ms = NULL, leads = 1 WHERE id = ?",
            (HELD, holds.RATE_BUCKET + self._name, place.job_id),
        )
        if self._first_held(1) == [place]:
            self.wake()

    def wake(self) -> None:
        """Let the timer look at the line as soon as there is a token."""
        self._store(self._time_of_tokens(1))

    def admit(self, limit: int) -> int:
        """Make the held jobs ready for which there are tokens, and return how many."""
        held = self._first_held(max(0, min(limit, self.tokens)) + 1)
        ahead = self._admitted_before(held[0]) if held else 0
        count = max(0, min(limit, self.tokens - ahead, len(held)))
        for place in held[:count]:
            self._release(place)
        if count < len(held):
            self._store(self._time_of_tokens(ahead + count + 1))
        elif self.tokens < self._rate_jobs:
            self._store(self._time_of_tokens(self._rate_jobs))
        else:
            self._execute("DELETE FROM job_buckets WHERE group_id = ? AND bucket = ?", self._key)
        return count

    def _release(self, place: _Place) -> None:
        self.add_to_line(place, is_admitted=True)
        priority, tenant, order_key, turn = self._execute(
            "SELECT priority, tenant, order_key, turn FROM jobs WHERE id = ?", (place.job_id,)
        ).get
        if order_key is None:  # otherwise a claim held it, when its turn had come
            turn = fairness.next_turn(self._apply, self._group_id, priority, tenant, None)
        self._execute(
            "UPDATE jobs SET state = ?, held_by = NULL, turn = ? WHERE id = ?",
            (READY, turn, place.job_id),
        )

    def _first_held(self, limit: int) -> list[_Place]:
        query = f"SELECT rank, id FROM {_LINE} ORDER BY rank, id LIMIT ?"
        return [_Place(*row) for row in self._execute(query, (*self._key, False, limit))]

    def _admitted_before(self, place: _Place) -> int:
        query = f"SELECT count(*) FROM {_LINE} AND (rank, id) < (?, ?)"
        return int(self._execute(query, (*self._key, True, *place)).get)

    def _time_of_tokens(self, count: int) -> int | None:
        """Return when the bucket has this many tokens, or None if it is too small for them."""
        if count > self._rate_jobs:
            return None
        time_us = self._full_us - (self._rate_jobs - count) * self._interval_us
        return -(-max(time_us, self._now_us) // 1000)

    def _store(self, due_ms: int | None) -> None:
        self._execute(
            "INSERT INTO job_buckets VALUES(?1, ?2, ?3, ?4, ?5, ?6)"
            " ON CONFLICT DO UPDATE SET full_us = ?5, due_ms = ?6",
            (*self._key, self._rate_jobs, self._rate_ms, self._full_us, due_ms),
        )


def set_rate(apply: Apply, job_id: int, name: str, options: dict[str, Any]) -> None:
    """Give a job the rate of its options. It joins the line when it is made ready or claimed."""
    key = options.get("rate_key") or options.get("tenant") or name
    rate_jobs = options["rate_jobs"]
    rate_ms = options["rate_ms"]
    apply.connection.execute(
        "INSERT INTO job_rates(id, bucket, rate_jobs, rate_ms) VALUES(?, ?, ?, ?)",
        (job_id, f"{key} {rate_jobs}/{rate_ms}ms", rate_jobs, rate_ms),
    )


def remove_rate(apply: Apply, job_id: int) -> None:
    """Exempt the later attempts of a running job."""
    apply.connection.execute("DELETE FROM job_rates WHERE id = ?", (job_id,))


def admit_or_hold(apply: Apply, job_id: int) -> bool:
    """Return whether a due job may become ready, and otherwise hold it."""
    found = _load(apply, job_id)
    if found is None:
        return True
    bucket, place, _ = found
    if not bucket.has_token_for(place):
        bucket.hold(place)
        return False
    bucket.add_to_line(place, is_admitted=True)
    return True


def charge_or_hold(apply: Apply, job_id: int) -> bool:
    """Take a token for a job that is about to start, or hold the job and return False."""
    found = _load(apply, job_id)
    assert found is not None, "the claim has seen its rate"
    bucket, place, is_admitted = found
    # A job of a higher priority may have taken the token for which this one was admitted.
    may_start = bucket.tokens > 0 if is_admitted else bucket.has_token_for(place)
    if not may_start:
        bucket.hold(place)
        return False
    _remove_from_line(apply, job_id)
    bucket.take_token()
    return True


def refund(apply: Apply, job_id: int) -> None:
    """Return the token of a job that was claimed, and has not started."""
    if found := _load(apply, job_id):
        found[0].return_token()


def withdraw(apply: Apply, job_id: int) -> None:
    """Take a job out of its line, because it is about to be cancelled, delayed or moved."""
    if found := _load(apply, job_id):
        bucket, _, _ = found
        _remove_from_line(apply, job_id)
        bucket.wake()


def reorder(apply: Apply, job_id: int) -> None:
    """Move a job to the place for its new priority."""
    if found := _load(apply, job_id):
        bucket, place, is_admitted = found
        is_in_line = is_admitted is not None
        if is_in_line:
            bucket.add_to_line(place, is_admitted=bool(is_admitted))
            bucket.wake()


def next_due(connection: apsw.Connection) -> int | None:
    """Return when `admit_due` has work, on the steady clock."""
    query = "SELECT min(due_ms) FROM job_buckets WHERE due_ms IS NOT NULL"
    due_ms: int | None = connection.execute(query).get
    return due_ms


def admit_due(apply: Apply, steady_ms: int, limit: int) -> int:
    """Admit jobs from the due buckets. Return the buckets plus the jobs, at most `limit`."""
    rows: list[Any] = apply.connection.execute(
        "SELECT group_id, bucket, rate_jobs, rate_ms, full_us FROM job_buckets WHERE due_ms <= ?"
        " ORDER BY due_ms, group_id, bucket LIMIT ?",
        (steady_ms, limit // 2),
    ).fetchall()
    return sum(1 + _Bucket(apply, *row).admit(limit // len(rows) - 1) for row in rows)


def _load(apply: Apply, job_id: int) -> tuple[_Bucket, _Place, bool | None] | None:
    """Return a job's bucket, its place and the column `is_admitted`, if the job has a rate."""
    row = apply.connection.execute(
        f"SELECT {_RANK}, is_admitted, j.group_id, r.bucket, r.rate_jobs, r.rate_ms,"
        " coalesce(full_us, 0) FROM job_rates AS r CROSS JOIN jobs AS j USING(id)"
        " LEFT JOIN job_buckets AS b ON b.group_id = j.group_id AND b.bucket = r.bucket"
        " WHERE r.id = ?",
        (job_id,),
    ).get
    if row is None:
        return None
    rank, is_admitted, *bucket = row
    return _Bucket(apply, *bucket), _Place(rank, job_id), is_admitted


def _remove_from_line(apply: Apply, job_id: int) -> None:
    apply.connection.execute(
        "UPDATE job_rates SET group_id = NULL, is_admitted = NULL, rank = NULL WHERE id = ?",
        (job_id,),
    )
