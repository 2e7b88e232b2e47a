"""Decide for how long a finished job is kept, and count its bytes (docs/adr/0116).

A job is *promised* its queue's `keep`, and its `unique` window. Its function's `keep` may be
longer. Such a job gets a row here, and the budget may *trim* it once the promise has ended: it then
keeps only its id, its outcome and its times (pubsub/jobs/trimming.py).
"""

from typing import Any, Final, NamedTuple

import apsw

from pubsub.apply import Apply
from pubsub.group_state import job_definitions, job_tables
from tremula.jobs.defaults import DERIVES_KEY
from tremula.jobs.retention import KEEP, KEEP_SINCE, QUEUE_KEEP_MS, has_default_window
from tremula.limits.events import JOBS_FINISHED_MAX, JOBS_KEPT_BYTES
from tremula.values.units import format_duration

SCHEMA: Final = f"""
CREATE INDEX IF NOT EXISTS jobs_finished ON jobs(group_id, ended_ms)
    WHERE {job_tables.IS_TRIMMABLE};
CREATE TABLE IF NOT EXISTS job_retention(
    id INTEGER PRIMARY KEY,          -- of a job that outlasts its promise, or is trimmed
    group_id INTEGER NOT NULL,
    promised_ms INTEGER NOT NULL,    -- on the steady clock
    holds_id INTEGER NOT NULL,       -- a run whose id stays reserved after that
    id_bytes INTEGER NOT NULL,       -- an estimate of what trimming leaves
    details_bytes INTEGER NOT NULL   -- and of what it frees; 0 once it is trimmed
) STRICT;
CREATE INDEX IF NOT EXISTS job_retention_details ON job_retention(promised_ms)
    WHERE details_bytes > 0;
CREATE INDEX IF NOT EXISTS job_retention_of_queue ON job_retention(group_id, promised_ms)
    WHERE details_bytes > 0;
CREATE INDEX IF NOT EXISTS job_retention_free_ids ON job_retention(promised_ms)
    WHERE details_bytes = 0 AND NOT holds_id;
CREATE TABLE IF NOT EXISTS job_budget(
    id INTEGER PRIMARY KEY,          -- 1; the row is added when it is first needed
    bytes_max INTEGER,               -- NULL: the default
    id_bytes INTEGER NOT NULL,       -- the sums of job_retention
    details_bytes INTEGER NOT NULL
) STRICT;
CREATE TABLE IF NOT EXISTS job_trimmed_counts(
    group_id INTEGER PRIMARY KEY,
    jobs INTEGER NOT NULL
) STRICT;
CREATE TRIGGER IF NOT EXISTS job_retention_deleted AFTER DELETE ON jobs
WHEN EXISTS(SELECT 1 FROM job_retention WHERE id = old.id) BEGIN
    UPDATE job_budget SET id_bytes = job_budget.id_bytes - r.id_bytes,
        details_bytes = job_budget.details_bytes - r.details_bytes
        FROM job_retention AS r WHERE r.id = old.id;
    UPDATE job_trimmed_counts SET jobs = jobs - 1
        WHERE group_id = old.group_id AND old.size_bytes = 0;
    DELETE FROM job_retention WHERE id = old.id;
END;
"""
TABLES_BY_GROUP: Final = ("job_trimmed_counts",)

# SQLite's overhead, including the indexes. `./dev bench kept-runs` measures it.
_JOB_BYTES: Final = 300
_ROW_BYTES: Final = 30
_COPIES_OF_A_KEY: Final = 3
_SIZES: Final = f"""
SELECT {_JOB_BYTES} + octet_length(name) + {_COPIES_OF_A_KEY}
    * octet_length(concat(unique_key, order_key, limit_key, tenant))
    + (SELECT 2 * total({_ROW_BYTES} + octet_length(tag)) FROM job_tags WHERE id = ?1),
  size_bytes
    + (SELECT total(octet_length(log) + coalesce(octet_length(result), 0) + {_ROW_BYTES})
       FROM job_notes WHERE id = ?1)
    + (SELECT total(octet_length(log) + octet_length(error) + {_ROW_BYTES})
       FROM job_failures WHERE id = ?1)
FROM jobs WHERE id = ?1
"""


class Budget(NamedTuple):
    """The bytes of the jobs that outlast their promise."""

    bytes_max: int
    id_bytes: int
    details_bytes: int

    @property
    def excess_bytes(self) -> int:
        return self.id_bytes + self.details_bytes - self.bytes_max


class Retention:
    """The rules for the jobs of one queue that end in one operation."""

    def __init__(self, apply: Apply, group_id: int, keep_ms: int, ended: int) -> None:
        """`ended` counts the queue's finished jobs, with the new ones."""
        self._apply = apply
        self._group_id = group_id
        self._keep_ms = keep_ms
        self._definitions: dict[str, dict[str, Any]] = {}
        self._has_own_keep = apply.version >= KEEP_SINCE and keep_ms == QUEUE_KEEP_MS
        # Before entry version 16, the newest jobs were deleted to stay within the limit.
        self._is_dropped = apply.version < KEEP_SINCE and ended > JOBS_FINISHED_MAX

    def deletion_ms(self, job_id: int, name: str, has_key: bool) -> int:
        """Return when a job that ends now is deleted, on the steady clock. Hot path."""
        apply = self._apply
        if self._is_dropped:
            return apply.steady_ms
        definition = self._definition_of(name)
        keep_ms: int = definition.get(KEEP, self._keep_ms)
        until_ms = apply.steady_ms + keep_ms
        promised_ms = apply.steady_ms + min(keep_ms, self._keep_ms)
        holds_id = False
        if has_key:
            content = job_tables.summary_of(apply.connection, job_id)
            window_ms = window_end_ms(apply, job_id, content)
            holds_id = (
                KEEP in definition
                and has_default_window(content.policy, content.headers)
                and not {"unique_ms", DERIVES_KEY} & definition.keys()
                and apply.jobs.keeps_unique_key(job_id)
            )
            # Its row is what holds the key. Only a run's default window yields to `keep`.
            promised_ms = max(promised_ms, min(window_ms, until_ms) if holds_id else window_ms)
        if until_ms > promised_ms:
            add(apply, job_id, promised_ms, holds_id=holds_id)
        return max(until_ms, promised_ms)

    def _definition_of(self, name: str) -> dict[str, Any]:
        if self._has_own_keep and name not in self._definitions:
            found = job_definitions.defaults_of(self._apply.connection, self._group_id, name)
            self._definitions[name] = found
        return self._definitions.get(name, {})


def window_end_ms(apply: Apply, job_id: int, content: job_tables.SubmittedData) -> int:
    """Return when a job's `unique` window closes, on the steady clock, or 0 without one."""
    unique_ms = content.policy.get("unique_ms")
    if unique_ms is None:
        return 0
    query = "SELECT submitted_ms FROM jobs WHERE id = ?"
    submitted_ms = apply.connection.execute(query, (job_id,)).get
    return int(submitted_ms + unique_ms + apply.steady_ms - apply.wall_ms)


def add(apply: Apply, job_id: int, promised_ms: int, *, holds_id: bool) -> None:
    """Charge a finished job to the budget."""
    execute = apply.connection.execute
    id_bytes, details_bytes = map(int, execute(_SIZES, (job_id,)).get)
    details_bytes += apply.jobs.details_bytes(job_id)
    row = (job_id, promised_ms, holds_id, id_bytes, details_bytes)
    execute(
        "INSERT INTO job_retention SELECT id, group_id, ?2, ?3, ?4, ?5 FROM jobs WHERE id = ?1", row
    )
    execute(
        "INSERT INTO job_budget VALUES(1, NULL, ?1, ?2) ON CONFLICT"
        " DO UPDATE SET id_bytes = id_bytes + ?1, details_bytes = details_bytes + ?2",
        (id_bytes, details_bytes),
    )


def has_freed_id(apply: Apply, job_id: int) -> bool:
    """Check whether a run is still kept, although its explicit `unique` has ended."""
    query = "SELECT NOT holds_id AND promised_ms <= ? FROM job_retention WHERE id = ?"
    return bool(apply.connection.execute(query, (apply.steady_ms, job_id)).get)


def load_budget(connection: apsw.Connection) -> Budget:
    query = "SELECT coalesce(bytes_max, ?), id_bytes, details_bytes FROM job_budget"
    return Budget(*connection.execute(query, (JOBS_KEPT_BYTES,)).get or (JOBS_KEPT_BYTES, 0, 0))


def count_trimmed(connection: apsw.Connection, group_id: int) -> int:
    query = "SELECT jobs FROM job_trimmed_counts WHERE group_id = ?"
    return int(connection.execute(query, (group_id,)).get or 0)


def explain(connection: apsw.Connection, group: str, name: str | None = None) -> str:
    """Return the end of the error for a missing job: how long such jobs are kept."""
    found = connection.execute(
        "SELECT id, keep_ms FROM consumer_groups JOIN job_queues ON group_id = id WHERE name = ?",
        (group,),
    ).get
    if found is None:
        return ""
    group_id, keep_ms = found
    kept, remedy = format_duration(keep_ms), "use `cluster queue set --keep`"
    if keep_ms == QUEUE_KEEP_MS:
        keeps = job_definitions.keeps_of(connection, group_id, name)
        times = " or ".join(
            map(format_duration, sorted(each for each in keeps if each is not None))
        )
        if times and None not in keeps:
            return f". Finished work is kept for {times}: see the `keep` of its function"
        kept += f" (or by some functions for {times})" if times else ""
        remedy = "set `keep` on its function, or use `cluster queue set --keep`"
    return (
        f". Finished work is kept for {kept}, and a run with an id for 1d from its start."
        f" To keep it longer, {remedy}"
    )
