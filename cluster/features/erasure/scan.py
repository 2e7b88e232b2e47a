"""Scan every place of the state that can hold a copy of a value, in bounded slices.

An *erasure* removes a key's old values, or one event's payload, from the state. Each `erasure.step`
runs one `Slice`, which works until its budget is spent and then stores its position. A *place* is a
function that scans one table. The `Tracer` (events.py) decides what is affected, and *marks* the
revisions of those events and jobs, so that rows which refer to them are erased too.

A round visits the places in order, with the log last. Copies move meanwhile: a redrive takes one
from a dead letter to the log, and a failure brings it back. So rounds repeat until one finds
nothing. The log and the jobs only grow at their end, and later rounds resume there. A pause between
two rounds lets handlers and consumers report the attempts that still had the value.

Pure code. A new table that copies or quotes events needs a place in `_PLACES`.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

import msgpack

from cluster.core.machine import idempotency
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.key_history import history
from cluster.core.machine.sessions import FORGOTTEN
from cluster.features.erasure import journals, runs
from cluster.features.erasure.events import (
    SUBMITTED,
    WRITTEN,
    Tracer,
    erased_data,
    is_webhook_error,
)
from cluster.features.erasure.table import KEY, Erasure
from cluster.features.etcd.operations import raise_floor
from cluster.features.workflows import origin_table, released_origins
from hooks.attempts.job_submission import EVENT_TYPE
from hooks.limits import ERASURE_PAUSE_MS
from hooks.replicated.registrations import record_change
from hooks.vetoes.rule import Operation
from hooks.vetoes.state import VETOED
from pubsub import log, retention
from pubsub.group_state import call_table, dead_letter_copies, job_tables
from tremula.events.event import ERASED_TEXT, ERASED_TYPE, Event, JobData
from tremula.jobs.retention import KEEP_SINCE
from tremula.jobs.unique_keys import has_derived_form
from tremula.jobs.validation import QUEUE_PREFIX
from tremula.limits.keys import ERASURE_SLICE_COST_MAX
from tremula.values.rejection import Rejection

# Costs are roughly microseconds.
_ROW_COST: Final = 5
_CHANGE_COST: Final = 30
_BYTES_PER_COST: Final = 300
_PAGE_ROWS: Final = 64
_WINDOW_EVENTS: Final = 250  # decoded at a time, because a batch may be large
_HISTORY_ROWS: Final = 1_000  # searched in one statement
_MARKS_DELETED_MAX: Final = 10_000
_JOB_OF_EVENT: Final = EVENT_TYPE.encode()


class Slice:
    """One bounded part of an erasure's scan."""

    def __init__(self, apply: ApplyContext, erasure: Erasure) -> None:
        self._apply = apply
        self._connection = apply.connection
        self._erasure = erasure
        self._budget = ERASURE_SLICE_COST_MAX
        self._at: dict[str, Any] = position(erasure)
        self._origin: int = self._at.get("origin", erasure.last_revision)
        self._tracer = Tracer(apply.connection, erasure, self._origin, apply.version)
        self._tracer.queues = self._at.get("queues", {})

    def run(self) -> bool:
        """Advance the scan, and return whether the erasure is complete.

        `at` is the stored position; `position` describes its fields. After the last round, the
        remaining slices delete the marks.
        """
        at, erasure = self._at, self._erasure
        places = self._places()
        self._held_keys()
        self._key_errors()
        self._call_outcome()
        while at["place"] < len(places) and places[at["place"]](self):
            at.update(place=at["place"] + 1, after=None, log_end=None)
            if at["place"] == len(places) and at["repeat"]:
                at.update(place=0, repeat=False)
                if at.pop("rewind", False):
                    at["log"] = 0
                if self._connection.execute("SELECT 1 FROM consumer_groups LIMIT 1").get:
                    erasure.due_ms = self._apply.elapsed_ms + ERASURE_PAUSE_MS
                break
        erasure.scan = msgpack.packb(at)
        if at["place"] < len(places):
            return False
        self._connection.execute(
            "DELETE FROM erasure_marks WHERE revision IN"
            " (SELECT revision FROM erasure_marks ORDER BY revision LIMIT ?)",
            (_MARKS_DELETED_MAX,),
        )
        return self._connection.changes() < _MARKS_DELETED_MAX

    def _places(self) -> tuple[Callable[[Slice], bool], ...]:
        """Return the places of the cluster's entry version, so that all nodes scan the same."""
        if self._apply.version < origin_table.SINCE:
            return _released_places(self._apply.version)
        return _PLACES

    def _mark(self, revision: int, is_changed: bool) -> None:
        """Mark an event or job. Only a change or an old revision calls for another round, so that
        ongoing work on an erased event cannot keep the scan from ending."""
        is_new = self._tracer.mark(revision)
        self._at["repeat"] |= is_changed or (is_new and revision < self._erasure.id)
        self._budget -= _CHANGE_COST

    def _follow_queue(self, queue: str, is_changed: bool = False) -> None:
        """Extend the erasure to the events in which veto rules may quote a queue's jobs.

        Those events name only the queue, and may precede the job's submission. So the next round
        reads the whole log again.
        """
        if self._apply.version < origin_table.SINCE:
            return
        queues = self._tracer.queues
        if queue in queues and not is_changed:
            return
        if self._connection.execute("SELECT 1 FROM veto_state").get:  # there have been rules
            queues[queue] = self._apply.revision
            self._at.update(queues=queues, repeat=True, rewind=True)

    def _rows(self, table: str, keys: str, size: str, cursor: str = "after") -> Iterator[Any]:
        """Yield the primary keys of a table in order, for as long as the budget lasts. `size` is
        an expression for the bytes that the caller reads."""
        count = keys.count(",") + 1
        while True:
            after = self._at[cursor] or [-1] * count  # integers sort before text
            rows: list[Any] = self._connection.execute(
                f"SELECT {size}, {keys} FROM {table} WHERE ({keys}) > (?{', ?' * (count - 1)})"
                f" ORDER BY {keys} LIMIT {_PAGE_ROWS}",
                after,
            ).fetchall()
            for size_bytes, *key in rows:
                if self._budget <= 0:
                    return
                self._budget -= 2 * _ROW_COST + (size_bytes or 0) // _BYTES_PER_COST
                self._at[cursor] = key
                yield key
            if not rows:
                return

    def _edit(self, table: str, keys: str, column: str, edit: Callable[..., Any]) -> bool:
        """Replace a column with `edit(value, *key)`. Return whether the whole table is done."""
        where = f"WHERE ({keys}) = (?{', ?' * keys.count(',')})"
        for key in self._rows(table, keys, f"octet_length({column})"):
            old = self._connection.execute(f"SELECT {column} FROM {table} {where}", key).get
            if old is not None and (new := edit(old, *key)) != old:
                self._connection.execute(f"UPDATE {table} SET {column} = ? {where}", (new, *key))
                self._count_copy()
        return self._budget > 0

    def _erase_rows(self, table: str, keys: str, read: str, erase: Callable[..., int]) -> bool:
        """Like `_edit`, for a function that returns how many bytes it has erased in a row."""
        for key in self._rows(table, keys, f"octet_length({read})"):
            if size_bytes := erase(self._connection, self._tracer, *key):
                self._count_copy(size_bytes)
        return self._budget > 0

    def _count_copy(self, size_bytes: int = 0) -> None:
        self._erasure.copies += 1
        self._budget -= _CHANGE_COST + size_bytes // _BYTES_PER_COST

    def _held_keys(self) -> None:
        """Erase the previous values that hooks on keys will get with a retry. Every slice does it,
        because a retry moves such a value to the log, and a failure brings it back."""
        erasure = self._erasure
        column = "old_revision" if erasure.subject is None else "key"
        rows: list[Any] = self._connection.execute(
            f"SELECT rowid, key, old_revision FROM held_keys WHERE {column} = ?"
            " AND old_value IS NOT NULL ORDER BY group_id",
            (erasure.last_revision if erasure.subject is None else erasure.subject,),
        ).fetchall()
        for row_id, key, revision in rows:
            if self._tracer.is_target(revision, WRITTEN, key):
                statement = "UPDATE held_keys SET old_value = NULL WHERE rowid = ?"
                self._connection.execute(statement, (row_id,))
                self._at["repeat"] = True
                self._count_copy()

    def _key_errors(self) -> None:
        """Erase the errors of failing keys, which may quote any of their recent values."""
        erasure = self._erasure
        of_event = "key IN (SELECT key FROM held_keys WHERE ?2 BETWEEN old_revision AND revision)"
        self._connection.execute(
            "UPDATE key_retries SET error = ?1 WHERE error NOT IN ('', ?1)"
            f" AND {of_event if erasure.subject is None else 'key = ?2'}",
            (ERASED_TEXT, erasure.last_revision if erasure.subject is None else erasure.subject),
        )

    def _call_outcome(self) -> None:
        """Delete the outcome of an erased call, which may quote its payload."""
        call_id = self._erasure.last_revision
        query = "SELECT length(payload) FROM calls WHERE id = ?"
        size = self._connection.execute(query, (call_id,)).get
        if size is not None and self._tracer.is_target(call_id, "", None):
            call_table.delete(self._connection, [call_id], size)
            self._count_copy(size)

    # --- the places: each returns whether it is done ---

    def _dead_letters(self) -> bool:
        """Erase the copies of events that dead letters keep."""
        connection = self._connection
        for group_id, revision in self._rows(
            "dead_letter_events", "group_id, revision", "length(event)"
        ):
            copy = dead_letter_copies.find(connection, group_id, revision)
            assert copy is not None, "its row was just read"
            event = copy.event
            if self._tracer.reaches(event) or self._tracer.is_marked(revision):
                data = erased_data(event.topic, event.data)
                self._mark(revision, data != event.data)
                if data != event.data:
                    erased = copy._replace(event=event._replace(data=data))
                    dead_letter_copies.replace(connection, group_id, revision, erased)
                    self._count_copy(event.size_bytes)
        return self._budget > 0

    def _runs(self) -> bool:
        """Erase jobs by their origin. A parent precedes its children, even once it is deleted."""
        if self._apply.version < origin_table.SINCE:
            return True
        connection = self._connection
        if released_origins.is_tracing(connection):
            self._erasure.due_ms = self._apply.elapsed_ms + ERASURE_PAUSE_MS
            return False
        for (job_id,) in self._rows("workflow_origins", "id", "length(key)"):
            self._budget -= 2 * _ROW_COST
            if runs.reach(connection, self._tracer, job_id):
                self._mark(job_id, is_changed=False)
                if connection.execute("SELECT 1 FROM jobs WHERE id = ?", (job_id,)).get:
                    self._erase_job(job_id, b"", ERASED_TYPE)
        return self._budget > 0

    def _entry_labels(self) -> bool:
        """Erase the step names and awaited keys in the journals of erased workflow runs."""
        erase = partial(runs.erase_labels, self._apply)
        return self._erase_rows("workflow_entries", "run, number", "sources", erase)

    def _run_ids_in_results(self) -> bool:
        """Erase the ids of workflow runs in the results that sessions keep for retries."""
        edit = partial(runs.without_stale_ids, self._connection)
        for key in self._rows("session_results", "client_id, log_index", "length(results)"):
            self._rewrite_results(key, runs.BEGUN_NEEDLES, edit)
            runs.erase_ids_in_messages(self._connection, *key)
        return self._budget > 0

    def _jobs(self) -> bool:
        """Erase a job that is the target, and the jobs whose payload is an erased event."""
        if not self._runs():
            return False
        query = "SELECT content FROM job_contents WHERE id = ?"
        for (job_id,) in self._rows("job_contents", "id", "length(content)", "job"):
            packed = self._connection.execute(query, (job_id,)).get
            if self._is_target_job(job_id, packed):
                self._erase_job(job_id, b"", ERASED_TYPE)
            elif _JOB_OF_EVENT in packed:
                self._budget -= 2 * _ROW_COST
                content = job_tables.content_of(self._connection, job_id)
                if content.content_type == EVENT_TYPE and (
                    payload := self._erased_delivery(content.payload)
                ):
                    self._erase_job(job_id, payload, EVENT_TYPE)
        return self._budget > 0

    def _is_target_job(self, job_id: int, content: bytes) -> bool:
        is_named = self._tracer.is_target(job_id, "", None)
        if self._apply.version == journals.SINCE:
            return is_named or journals.released_has_erased_origin(
                self._connection, self._tracer, job_id, content
            )
        return is_named

    def _erased_delivery(self, payload: bytes) -> bytes | None:
        """Return the payload of a job that a handler made from an event, if it must be erased."""
        try:
            (fields, *flags), *rest = msgpack.unpackb(payload, use_list=False, strict_map_key=False)
            event = Event(*fields[: len(Event._fields)])
            if not self._tracer.reaches(event):
                return None
            erased = event._replace(data=erased_data(event.topic, event.data))
            fields = (*erased, *fields[len(erased) :])
            return bytes(msgpack.packb([(fields, *flags), *rest]))
        except ValueError, TypeError, LookupError, AttributeError, OverflowError, RecursionError:
            return None  # any client can submit a job with this content type

    def _erase_job(self, job_id: int, payload: bytes, content_type: str) -> None:
        """Replace the content of a job, and erase its log, result and errors."""
        connection, execute = self._connection, self._connection.execute
        query = "SELECT group_id, name, unique_key, size_bytes FROM jobs WHERE id = ?"
        group_id, name, unique_key, size_bytes = execute(query, (job_id,)).get
        is_changed = job_tables.content_of(connection, job_id)[:3] != (payload, content_type, None)
        self._mark(job_id, is_changed)
        group = execute("SELECT name FROM consumer_groups WHERE id = ?", (group_id,)).get
        if group is not None:
            self._follow_queue(group.removeprefix(QUEUE_PREFIX), is_changed)
        if is_changed:
            job_tables.edit(connection, group_id, job_id, payload, content_type, None)
            self._count_copy(size_bytes)
        if unique_key is not None and has_derived_form(unique_key, name):  # a hash of the payload
            execute("UPDATE jobs SET unique_key = NULL WHERE id = ?", (job_id,))
        if self._apply.version >= KEEP_SINCE:  # a run may have made tags from its data
            is_run = "EXISTS(SELECT 1 FROM workflow_runs WHERE id = ?1)"
            execute(f"DELETE FROM job_tags WHERE id = ?1 AND {is_run}", (job_id,))
        execute("UPDATE job_notes SET log = '', result = NULL WHERE id = ?", (job_id,))
        execute("UPDATE job_failures SET error = ?, log = '' WHERE id = ?", (ERASED_TEXT, job_id))
        self._budget -= _CHANGE_COST * (1 + connection.changes())

    def _erased_error(self, error: str, group_id: int, revision: int) -> str:
        return ERASED_TEXT if self._tracer.is_marked(revision) else error

    def _erased_failures(self, packed: bytes, group_id: int, revision: int) -> bytes:
        """Return an event's failed attempts without the errors and logs that may quote it."""
        failures, own = msgpack.unpackb(packed), []
        if not self._tracer.is_marked(revision):
            # A failed batch is not counted, so its number repeats. It may quote any of its events,
            # and does not name them.
            has_batch = any(earlier[0] >= later[0] for earlier, later in pairwise(failures))
            if not (has_batch and self._tracer.is_after_mark(self._erasure.id)):
                return packed
            own = [failures.pop()]
        return bytes(msgpack.packb([(*f[:3], ERASED_TEXT, "") for f in failures] + own))

    def _webhook_attempts(self) -> bool:
        """Erase responses and errors, because a receiver may echo the request."""
        connection, tracer = self._connection, self._tracer
        gone = retention.compacted(connection, WRITTEN, 1) if self._erasure.kind == KEY else None
        where = "WHERE handler = ? AND number = ?"
        for key in self._rows("deliveries", "handler, number", "length(facts)"):
            query = f"SELECT revision, facts, answer FROM deliveries {where}"
            revision, packed, body = connection.execute(query, key).get
            details = msgpack.unpackb(packed, strict_map_key=False)
            # A batch names only its newest event, and the key of a removed event is unknown.
            if (
                tracer.is_marked(revision)
                or ("events" in details and tracer.is_after_mark(revision))
                or (gone is not None and revision < gone.first_revision)
            ):
                kept = {name: details[name] for name in details if name != "headers"}
                if kept.get("error"):
                    kept["error"] = ERASED_TEXT
                if kept != details or body is not None:
                    statement = f"UPDATE deliveries SET facts = ?, answer = NULL {where}"
                    connection.execute(statement, (msgpack.packb(kept), *key))
                    self._count_copy()
        return self._budget > 0

    def _erased_reason(self, reason: str, handler: str) -> str:
        """Return why a handler is disabled, unless that may quote a webhook's receiver."""
        if not (is_webhook_error(reason) and self._tracer.is_after_mark(self._erasure.id)):
            return reason
        record_change(self._connection)
        return ERASED_TEXT

    def _erased_objection(self, packed: bytes, rule: str) -> bytes:
        """Return a veto rule's last objection, without its reason if that may quote the value."""
        operation, about, _, *rest = msgpack.unpackb(packed)
        is_about_job = operation == Operation.JOB and about in self._tracer.queues
        if about != self._erasure.subject and not is_about_job:
            return packed
        return bytes(msgpack.packb((operation, about, ERASED_TEXT, *rest)))

    def _key_history(self) -> bool:
        """Erase replaced values, and compact the history so that no reader misses them."""
        erasure, execute = self._erasure, self._connection.execute
        self._apply.reload_history()
        self._apply.deferred.write()
        window = "SELECT revision FROM key_history WHERE revision > :after ORDER BY 1 LIMIT :rows"
        is_kept = "key = :key AND old_mod BETWEEN :origin AND :last"
        is_target = "key = :key AND old_mod <= :last"
        if erasure.kind != KEY:
            is_target = f"(old_mod = :last OR {is_kept})"
        while self._budget > 0:
            after = self._at["after"] or erasure.first_revision
            given = {"key": erasure.subject, "origin": self._origin, "last": erasure.last_revision}
            given |= {"after": after, "rows": _HISTORY_ROWS}
            self._at["after"] = execute(f"SELECT max(revision) FROM ({window})", given).get
            if self._at["after"] is None:
                return True
            self._budget -= _HISTORY_ROWS
            rows: list[Any] = execute(
                # If one transaction wrote and deleted the value, none of it stays readable.
                "SELECT revision, shared + (old_mod >= shared), length(old_value) FROM key_history"
                f" WHERE revision > :after AND revision <= :end AND {is_target}"
                " AND length(old_value) IS NOT NULL ORDER BY revision",
                given | {"end": self._at["after"]},
            ).fetchall()
            for revision, floor, size_bytes in rows:
                execute("UPDATE key_history SET old_value = NULL WHERE revision = ?", (revision,))
                raise_floor(self._apply, floor, floor)
                self._count_copy(size_bytes)
                if self._budget <= 0:
                    self._at["after"] = revision
                    break
        return False

    def _session_results(self) -> bool:
        """Erase the results that are kept for retries. Transactions return values."""
        erasure = self._erasure
        has_many = erasure.kind == KEY or self._origin != erasure.last_revision
        in_row = erasure.subject if has_many else erasure.last_revision
        needles = [VETOED.encode(), msgpack.packb(in_row)]
        # The results of etcd's transactions have keys as bytes, and shared revisions.
        if erasure.subject is not None:
            needles.append(msgpack.packb(erasure.subject.encode()))
        shared = self._connection.execute(
            f"SELECT {history.shared('?1')}", (erasure.last_revision,)
        )
        needles.append(msgpack.packb(shared.get))
        for key in self._rows("session_results", "client_id, log_index", "length(results)"):
            if key[1] <= erasure.log_index:
                self._rewrite_results(key, needles, self._erased_result)
        return self._budget > 0

    def _rewrite_results(
        self, key: list[int], needles: Sequence[bytes], edit: Callable[[Any], Any]
    ) -> None:
        """Pass the results in a session's row through `edit`, if the row has one of the needles."""
        query = "SELECT results FROM session_results WHERE client_id = ? AND log_index = ?"
        packed = self._connection.execute(query, key).get
        if any(needle in packed for needle in needles):
            self._budget -= len(packed) // 10
            if self._apply.sessions.rewrite(key[0], key[1], edit):
                self._count_copy()

    def _idempotent_results(self) -> bool:
        """Erase the same in the results of idempotency keys, and the replies to erased requests."""
        tracer = self._tracer

        def is_erased(revision: int) -> bool:
            return tracer.is_marked(revision) or tracer.is_target(revision, "", None)

        for (record_id,) in self._rows(idempotency.WITH_TEXT, "id", "size_bytes"):
            if idempotency.erase(self._connection, record_id, self._erased_result, is_erased):
                self._count_copy()
        return self._budget > 0

    def _erased_result(self, result: Any) -> Any:
        return FORGOTTEN if self._has_row(result) else _without_veto_reasons(result)

    def _has_row(self, result: Any) -> bool:
        """Check whether a result contains an erased version of the key."""
        if not isinstance(result, list):
            return False
        match result:
            case [key, bytes(), _created, revision, _, _, *_] if type(revision) is int:
                if isinstance(key, bytes):  # a row of etcd's API
                    subject = self._erasure.subject
                    is_key = subject is None or key == subject.encode()
                    return is_key and revision <= self._erasure.last_revision
                return self._tracer.is_target(revision, WRITTEN, key)
        return any(map(self._has_row, result))

    def _log(self) -> bool:
        """Rewrite the affected events of the log, up to the revision at which this visit began."""
        at = self._at
        if at["log_end"] is None:
            at["log_end"] = self._apply.revision
        edits: list[tuple[log.Batch, dict[int, Any]]] = []
        for batch in log.batches(self._connection, at["log"] + 1):
            if self._budget <= 0 or at["log"] >= at["log_end"]:
                break
            self._budget -= _ROW_COST + len(batch.blob) // _BYTES_PER_COST
            if not self._tracer.may_be_in(batch):
                at["log"] = batch.first_revision + batch.count - 1
            elif changed := self._erased_events(batch):
                edits.append((batch, changed))
        resized: list[tuple[int, str, int]] = []
        for batch, changed in edits:
            resized += log.replace_data(self._connection, batch, changed)
            self._apply.forget_cached(max(changed))
        retention.record_resized(self._connection, resized)
        # Events of the current entry are not stored yet: the next slice reads them.
        return bool(at["log"] >= at["log_end"])

    def _erased_events(self, batch: log.Batch) -> dict[int, Any]:
        """Read on in a batch while the budget lasts, and return new data by revision."""
        changed = {}
        while True:
            events = batch.events(self._at["log"] + 1, _WINDOW_EVENTS)
            self._budget -= _ROW_COST * len(events) + batch.count // 5
            for event in filter(self._tracer.reaches, events):
                data = erased_data(event.topic, event.data)
                self._mark(event.revision, data != event.data)
                if event.topic == SUBMITTED:  # the job may be deleted or moved
                    self._follow_queue(data[JobData.QUEUE])
                self._budget -= event.size_bytes // _BYTES_PER_COST
                if data != event.data:
                    changed[event.revision] = data
                    self._erasure.events += 1
            is_last = len(events) < _WINDOW_EVENTS
            self._at["log"] = (
                batch.first_revision + batch.count - 1 if is_last else events[-1].revision
            )
            if is_last or self._budget <= 0:
                return changed


def _without_veto_reasons(result: Any) -> Any:
    """Erase the reasons of vetoes in a result. It does not say what they were about."""
    if isinstance(result, Rejection):
        return Rejection(*_without_veto_reasons(list(result)))
    if not isinstance(result, list):
        return result
    if result[-2:-1] == [VETOED] and isinstance(result[-1], str) and ": " in result[-1]:
        return [*result[:-1], f"{result[-1].partition(': ')[0]}: {ERASED_TEXT}"]
    return [_without_veto_reasons(item) for item in result]


def position(erasure: Erasure) -> dict[str, Any]:
    """Return the position of an erasure's scan.

    - `place`: the index of the current place.
    - `after`: the last primary key that was visited there. `job` is the same for the jobs.
    - `log`, `log_end`: the last revision that was read, and the one at which this round ends.
    - `repeat`: whether this round has found anything, so that another must follow.
    - `origin` (optional): the first write of an erased value that later puts kept.
    - `queues`, `rewind` (optional): see `Slice._follow_queue`.
    """
    if erasure.scan:
        return dict(msgpack.unpackb(erasure.scan))
    return {
        "place": 0, "after": None, "job": None, "log": erasure.first_revision - 1, "log_end": None,
        "repeat": False,
    }  # fmt: skip


_BY_EVENT: Final = "group_id, revision"
# A scan stores its index here, so new places go last.
_PLACES: Final[tuple[Callable[[Slice], bool], ...]] = (
    Slice._dead_letters,
    Slice._jobs,
    lambda s: s._edit("dead_letters", _BY_EVENT, "error", s._erased_error),
    lambda s: s._edit("competing_waiting", _BY_EVENT, "error", s._erased_error),
    lambda s: s._edit("dead_letter_failures", _BY_EVENT, "failures", s._erased_failures),
    lambda s: s._edit("competing_failures", _BY_EVENT, "failures", s._erased_failures),
    Slice._webhook_attempts,
    lambda s: s._edit("hooks", "name", "disabled_reason", s._erased_reason),
    lambda s: s._edit("veto_rules", "name", "last", s._erased_objection),
    Slice._key_history,
    Slice._session_results,
    Slice._log,
    Slice._idempotent_results,
    lambda s: s._erase_rows("workflow_entries", "run, number", "event", journals.erase_entry),
    lambda s: s._erase_rows("workflow_signals", "run, name, number", "name", journals.erase_signal),
    lambda s: s._erase_rows("workflow_children", "id", "name", journals.erase_child),
    Slice._entry_labels,
    lambda s: s._erase_rows("workflow_run_details", "id", "status", runs.erase_status),
    Slice._run_ids_in_results,
)


def _released_places(version: int) -> tuple[Callable[[Slice], bool], ...]:
    """Before entry version 12, a round ended earlier."""
    if version < idempotency.KEYS_SINCE:
        return _PLACES[: _PLACES.index(Slice._idempotent_results)]
    return _PLACES[: _PLACES.index(Slice._entry_labels)]
