"""The replicated state machine: the same log gives the same rows, results and digest everywhere.

`apply` takes one committed entry of the Raft log. `commit` writes the entries since the last commit
in one transaction, together with the applied index, so that exactly the missing entries are applied
again after a crash. `apply` is total: any operation yields a result, or a Rejection that changed
nothing. An exception means a corrupt file, a disk failure, a log of a newer release, or a bug. The
transaction is then rolled back, and the machine is unusable.

An entry is a list of operations (operations.py). `_run_operations` takes each through these steps:
its idempotency key, the *gate* at which veto rules may refuse it, its session's results for
retries, and finally its function in the registry. A *series* (the operation `each`) is several
requests of one kind from one client. The *digest* is a running hash of all entries, results and
events, by which nodes compare their states.

This code must not read a clock, use randomness, or depend on anything but the entry and the state.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import apsw
import msgpack

from cluster.core.machine import (
    cluster_entries,
    full_log,
    idempotency,
    key_events,
    kv,
    kv_table,
    state,
)
from cluster.core.machine.access.fingerprints import Fingerprints
from cluster.core.machine.access.quotas import run_metered
from cluster.core.machine.apply_context import ApplyContext
from cluster.core.machine.corruption import storage_error
from cluster.core.machine.key_history.history import Bounds
from cluster.core.machine.operations import (
    EACH,
    MEMBERSHIP,
    NO_OP,
    REGULAR,
    VERSION,
    VERSION_MIN,
    UnsupportedEntry,
    unpack,
    unseal,
    unwrapped,
)
from cluster.core.machine.plugins import plugins
from cluster.core.machine.publishing import publish_each
from cluster.core.machine.registry import OPERATIONS, by_version, each_problem
from cluster.core.machine.replaced import replaced_bytes
from cluster.core.machine.results import Applied, Each, OnResults, without_messages
from cluster.core.machine.session_messages import MOVED_SINCE, SEPARATE_SINCE
from cluster.core.machine.sessions import NEW, OPERATORS_SHARE_SINCE, Sessions
from hooks.replicated import registrations, reports, waking
from pubsub import history, log
from pubsub.apply import Run
from pubsub.loops import LoopGuard
from pubsub.publishing import topic_tails
from pubsub.released_wording import REWORDED_SINCE, rejection_for_entry
from tremula.events import ancestry
from tremula.events.event import (
    CLUSTER_LEADER_ELECTED,
    CLUSTER_MEMBERSHIP_CHANGED,
    CLUSTER_NODE_ADDED,
    CLUSTER_NODE_REMOVED,
)
from tremula.limits.keys import DIGESTS_MAX, LOOP_DEPTH_MIN
from tremula.values.arguments import malformed
from tremula.values.read_sets import CHECK
from tremula.values.rejection import Rejection

DIGEST_BYTES: Final = 32
UNCOMMITTED_ENTRIES_MAX: Final = 64
UNCOMMITTED_BYTES_MAX: Final = 128 << 10
"""The limits of one transaction, which is committed between two steps."""
WRAPPED_SERIES_SINCE: Final = 12
"""Before this entry version, a repeated series with an outdated verdict got its first result."""
_DATA_OPERATIONS: Final = frozenset(
    (EACH, "put", "delete", "increment", "publish", "publish_batch", *plugins().data_operations)
)
_BULK_OPERATIONS: Final = {"put": kv.put_each, "publish": publish_each, **plugins().bulk_operations}
"""Each applies as many of the first calls of a series as it can, and returns their results."""


class Machine:
    """The state on one connection. Its attributes may be read freely; only `apply` changes them."""

    def __init__(self, connection: apsw.Connection) -> None:
        self.connection = connection  # sees the whole applied state
        meta = state.load(connection)
        self.applied_index = meta.applied_index
        self.applied_term = meta.applied_term
        self.revision = meta.revision
        self.digest = meta.digest  # of the applied state
        self.steady_ms = meta.steady_ms
        self.elapsed_ms = meta.elapsed_ms
        self.cluster_id = ancestry.ClusterId.of(meta.cluster_id or "", history.load(connection))
        self.members = meta.members
        self.entry_version = state.entry_version(connection)
        self.fingerprints = Fingerprints(connection)  # replaced after each change of access rights
        self.digests = {self.applied_index: self.digest}  # of the most recent entries, by index
        self.duplicates = 0  # requests answered from the retry window, since start
        # False while entries have only _DATA_OPERATIONS and there is no gate. The node can then
        # skip looking for changes of members, access or handlers. The reader of this flag resets
        # it.
        self.changed_metadata = True
        self._series_calls = 0  # in the current entry, beyond the first of each series
        self._leader = meta.leader
        self._leader_term = meta.leader_term
        self._failed = False
        self._disk_error: Exception | None = None  # the cause of the failure
        self._uncommitted = 0  # entries
        self._uncommitted_bytes = 0
        self._pack: Callable[[object], bytes] = msgpack.Packer().pack
        self._sessions = Sessions(connection, aliases=self._operators)
        self._apply = ApplyContext(connection, self._run, self._run_nested, self._sessions)
        self._apply.members, self._apply.next_client_id = meta.members, meta.next_client_id
        self.states, self.job_waiters = self._apply.states, self._apply.job_waiters
        self.wakeups = self._apply.wakeups
        self.deferred, self.alarms = self._apply.deferred, self._apply.alarms
        self._apply.replaced_bytes = self._replaced_bytes
        self._loops = LoopGuard(self._apply)
        self._apply.hop_limit = partial(registrations.hop_limit, self.connection)
        self._apply.key_revision = lambda key: (self.revisions(key) or (0, 0, 0))[1]
        self.wall_ms = self._apply.correction.wall_ms_at(self.steady_ms)
        self.warnings = self._apply.warnings
        self.job_statistics = self._apply.job_statistics
        self.job_statistics.since_ms = self.wall_ms
        self._registries = by_version(OPERATIONS)
        self._registry = self._registries[VERSION]  # of the entry in progress
        # name -> [done, rejected] since start; metrics, not state
        self.operations = {name: [0, 0] for name in self._registry}
        for hook in plugins().on_open:
            hook(self._apply)
        self.jobs = self._apply.jobs

    @property
    def offset_ms(self) -> int:
        """How far the wall clock is ahead of the steady one."""
        return self._apply.correction.offset_ms

    @property
    def event_traffic(self) -> int:
        """A counter of the events that were written or consumed. It is not state."""
        return self.revision + self._apply.completed_events

    def to_wall_ms(self, steady_ms: int) -> int:
        """Convert a steady time to the wall clock."""
        return self._apply.correction.wall_ms_at(steady_ms)

    def get(self, key: str) -> kv_table.KeyRow | None:
        """Return the row of `key`. Call it only between entries. Hot path."""
        return kv_table.get_cached(self._apply, key, self.expired_until_ms)

    def revisions(self, key: str) -> tuple[int, int, int] | None:
        """Return a key's create revision, mod revision and version, without reading its value."""
        return kv_table.get_revisions(self._apply, key, self.expired_until_ms)

    @property
    def expired_until_ms(self) -> int:
        """The time up to which keys have expired, and are hidden from reads."""
        return kv.over_ms(self.steady_ms, self.entry_version)

    @property
    def has_sleeping_groups(self) -> bool:
        """Whether an event may wake a consumer group that has no members."""
        return bool(self._apply.sleeper_patterns)

    @property
    def is_published(self) -> Callable[[str], bool] | None:
        """The filter of the system topics that reach subscribers; None means all."""
        return self._apply.is_published

    @property
    def history_bounds(self) -> Bounds | None:
        """The bounds of the key history, or None if it is off."""
        return None if self._apply.history is None else self._apply.history.bounds

    def topics(self, after: str, limit: int) -> tuple[list[tuple[str, int]], bool]:
        """Return a page of user topics, as `topic_tails.page` does.

        Call it only between entries.
        """
        return topic_tails.page(self.connection, self._apply.published, after, limit)

    @property
    def sessions_count(self) -> int:
        """The number of client sessions."""
        return self._sessions.count

    def apply(
        self, index: int, term: int, command: bytes, on_results: OnResults | None = None
    ) -> Applied:
        """Apply the entry at `index`.

        An entry that was applied before is ignored, and has no results. Unless metadata has
        changed, `on_results` is called before its bookkeeping, and must not read the state.
        """
        if index <= self.applied_index:
            return Applied(
                index,
                term,
                results=[],
                batch=None,
                shared_terms=None,
                wall_ms=self.wall_ms,
                trimmed_to=0,
            )
        if self._failed or index != self.applied_index + 1:
            raise self._disk_error or AssertionError(f"entry {index} after {self.applied_index}")
        self._failed = True
        try:
            results = self._interpret(index, term, command)
            if on_results is not None and not self.changed_metadata:
                on_results(index, term, results)
            applied = self._finish_entry(index, term, command, results)
        except apsw.Error as error:
            raise self.fail(error) from error
        except BaseException:
            self._roll_back()
            raise
        self._failed = False
        self._uncommitted += 1
        self._uncommitted_bytes += len(command) + self._apply.copied_bytes
        return applied

    def forget_founding_version(self) -> None:
        """Return to the entry version of a new member. No entry may have set the version yet."""
        self.commit()
        self.entry_version = VERSION_MIN
        state.store_entry_version(self.connection, VERSION_MIN)

    def commit(self) -> None:
        """Commit the entries applied since the last commit.

        After a crash, uncommitted entries are applied again from the Raft log.
        """
        if self._failed:
            raise self._disk_error or AssertionError("what was applied is rolled back")
        if not self._uncommitted:
            return
        if not self.connection.in_transaction:
            raise self._fail_after_rollback()
        try:
            self.deferred.write()
            self._store_published()
            self.connection.execute(
                "UPDATE meta SET applied_index = ?, applied_term = ?, revision = ?, digest = ?,"
                " wall_ms = ?, elapsed_ms = ?, next_client_id = ?",
                (
                    self.applied_index,
                    self.applied_term,
                    self.revision,
                    self.digest,
                    self.steady_ms,
                    self.elapsed_ms,
                    self._apply.next_client_id,
                ),
            )
            self.connection.execute("COMMIT")
        except apsw.Error as error:
            raise self.fail(error) from error
        self._uncommitted = self._uncommitted_bytes = 0

    def fail(self, error: apsw.Error) -> Exception:
        """Mark the machine as failed after a disk error.

        Every later call raises the same error, because the first caller to see it may have been
        only a reader. So does every query, which would miss the entries that are rolled back.
        """
        self._failed = True
        self._roll_back()
        failure = self._disk_error = storage_error(self.connection.filename, error)

        def refuse_query(*query: object) -> bool:
            raise failure

        self.connection.exec_trace = refuse_query
        return failure

    @property
    def is_usable(self) -> bool:
        """Whether it is between two entries, and has not failed."""
        return not self._failed

    def _fail_after_rollback(self) -> Exception:
        """Fail instead of skipping entries: SQLite rolls back if even a read gets an I/O error."""
        return self.fail(apsw.IOError("a failed read has rolled back the applied entries"))

    def _store_published(self) -> None:
        published = self._apply.published
        if published:
            topic_tails.store(self.connection, published)
        published.clear()

    @property
    def is_commit_due(self) -> bool:
        """Whether applying the uncommitted entries again would cost more than committing them."""
        return (
            self._uncommitted >= UNCOMMITTED_ENTRIES_MAX
            or self._uncommitted_bytes >= UNCOMMITTED_BYTES_MAX
        )

    # --- one entry ---

    def _finish_entry(self, index: int, term: int, command: bytes, results: list[Any]) -> Applied:
        """Store the events and results of an entry, and advance the position and the digest."""
        apply = self._apply
        if apply.key_changes:
            key_events.emit_noted(apply)
        if apply.history is not None:
            apply.history.flush()
        if apply.base_revision != self.revision:  # an operation has skipped revisions
            self.cluster_id = ancestry.ClusterId.of(self.cluster_id, history.load(self.connection))
        batch, count = None, apply.revision - apply.base_revision
        if count:
            batch = log.Batch.from_packed(
                apply.base_revision + 1, index, apply.wall_ms, apply.packed_events, count
            )
            log.append(self.connection, batch)
            if apply.sleeper_patterns:
                waking.wake_for(apply, batch)
            for hook in plugins().on_events:
                hook(apply, batch)
        self.applied_index = index
        self.applied_term = term
        self.revision = apply.revision
        self.steady_ms = apply.steady_ms
        self.wall_ms = apply.wall_ms
        self.elapsed_ms = apply.elapsed_ms
        self._sessions.flush(index, self.elapsed_ms)
        self._update_digest(command, results, apply.packed_events)
        terms, operations = apply.shared_terms, len(results) + self._series_calls
        return Applied(
            index, term, results, batch, terms, apply.wall_ms, apply.trimmed_to, operations
        )

    def _update_digest(
        self, command: bytes, results: list[Any], packed_events: list[bytes]
    ) -> None:
        headers = (self.applied_index, self.applied_term, self.revision, self._apply.next_client_id)
        packed_results = self._pack(without_messages(results))  # a release may reword messages
        parts = self.digest, self._pack(headers), command, packed_results, *packed_events
        digest = blake2b(b"".join(parts), digest_size=DIGEST_BYTES)
        self.digest = self.digests[self.applied_index] = digest.digest()
        if len(self.digests) > DIGESTS_MAX:
            del self.digests[next(iter(self.digests))]

    def _interpret(self, index: int, term: int, command: bytes) -> list[Any]:
        """Execute a command, with the clocks of its entry."""
        if not self._uncommitted:
            self.connection.execute("BEGIN IMMEDIATE")
        elif not self.connection.in_transaction:
            raise self._fail_after_rollback()
        kind = command[0] if command else REGULAR
        if kind > MEMBERSHIP:
            raise UnsupportedEntry("kind", kind, MEMBERSHIP)
        items = unseal(command[1:])
        apply = self._apply
        apply.term, self._series_calls = term, 0
        apply.key_event_bytes = 0
        if items is None:
            apply.begin(index, self.steady_ms, self.elapsed_ms, self.revision)
            return [malformed("the entry is not in Tremula's format")] if command[1:] else []
        version, steady_ms, elapsed_ms, *fields = items
        # Both clocks are monotonic in the state, whatever the leaders' timestamps were.
        steady_ms = max(self.steady_ms, steady_ms)
        elapsed_ms = max(self.elapsed_ms, elapsed_ms)
        apply.begin(index, steady_ms, elapsed_ms, self.revision)
        apply.version = self._sessions.version = version
        if kind != REGULAR or version > self.entry_version or apply.gate is not None:
            self.changed_metadata = True
        if version > self.entry_version:
            for hook in plugins().on_upgrade:
                hook(apply, self.entry_version)
            if self.entry_version < REWORDED_SINCE and version >= MOVED_SINCE:
                self._sessions.separate_messages()  # they depend on the release that stored them
            self.entry_version = version
            state.store_entry_version(self.connection, version)
        if kind == REGULAR:
            registry = self._registries.get(version)
            if registry is None:
                raise UnsupportedEntry("version", version, VERSION_MIN)
            self._registry = registry
            return self._run_operations(fields)
        if kind == NO_OP:
            return self._record_leader(term, fields)
        return self._change_membership(fields)

    def _run_operations(self, items: list[Any]) -> list[Any]:
        """Apply the operations of a regular entry, and return their results in order. Hot path."""
        payloads = items[0] if items else None
        if payloads.__class__ is not list:
            return [malformed("the entry has no list of operations")]
        apply = self._apply
        recall, remember = self._sessions.lookup, self._sessions.record_result
        results: list[Any] = []
        add_result = results.append
        for payload in payloads:
            if apply.key_changes:
                key_events.emit_noted(apply)
            operation = unpack(payload, self.fingerprints, apply.version)
            if isinstance(operation, Rejection):
                self.changed_metadata = True
                add_result(operation)
                continue
            client_id, seq, name, args, apply.meta, apply.own_leases_only, key = operation
            if name not in _DATA_OPERATIONS:  # also for a repetition, which does not reach `_run`
                self.changed_metadata = True
            apply.operation = apply.revision
            run: Run = self._run
            if apply.meta and len(apply.meta) > 5:  # a handler or a job has sent it, so it may loop
                run = partial(self._loops.run_request, run)
            elif apply.full_for:
                run = partial(full_log.run_unless_full, apply, run)
            if key is not None:
                # Before the gate, which may refuse now what was applied then.
                known = idempotency.recall_logged(apply, key, client_id, seq, name, args)
                if known is not NEW:
                    add_result(known)
                    continue
                run = partial(idempotency.run_and_record, apply, key, client_id, seq, run)
            if apply.gate is not None:
                passed = apply.gate(apply, name, args)
                if isinstance(passed, Rejection):
                    # Not remembered: the request is retried and evaluated again.
                    known = recall(client_id, seq, apply.actor) if client_id else NEW
                    if apply.version >= WRAPPED_SERIES_SINCE:
                        name, _ = unwrapped(name, args)
                    add_result(passed if known is NEW or name == EACH else known)
                    continue
                name, args, on_first_attempt = passed
                if on_first_attempt and (
                    not client_id or name == EACH or recall(client_id, seq, apply.actor) is NEW
                ):
                    on_first_attempt()
            if name == EACH and apply.version >= VERSION_MIN:
                add_result(self._run_each(client_id, seq, args))
                continue
            if client_id:
                known = recall(client_id, seq, apply.meta[0] if apply.meta else None)
                if known is not NEW:
                    self.duplicates += 1
                    add_result(known)
                    continue
                result = run(name, args)
                remember(client_id, seq, result)
            else:
                result = run(name, args)
            add_result(result)
        apply.meta, apply.own_leases_only = None, False
        return results

    def _run_each(self, client_id: int, first_seq: int, args: list[Any]) -> Any:
        """Apply requests that were sent together.

        They are numbered, so they have a session. Hot path.
        """
        problem = each_problem(self._registry, self._apply.version, client_id, first_seq, args)
        if problem is not None:
            return malformed(f"{EACH}: {problem}")
        name, calls = args
        self._series_calls += len(calls) - 1
        apply, sessions, results = self._apply, self._sessions, Each()
        actor = apply.actor
        run: Run = self._run
        is_checked = bool(apply.full_for) and len(apply.meta or ()) <= 5
        if is_checked:
            run = partial(full_log.run_unless_full, apply, run)
        if sessions.is_next_seq(client_id, first_seq, actor):
            if name in _BULK_OPERATIONS and not (is_checked or (apply.quotas and apply.is_metered)):
                results += _BULK_OPERATIONS[name](apply, calls)
                self.operations[name][0] += len(results)
            for call in calls[len(results) :]:
                results.append(run(name, call))
            sessions.record_results(client_id, first_seq, results)
            return results
        for seq, call in enumerate(calls, first_seq):
            result = sessions.lookup(client_id, seq, actor)
            if result is NEW:
                result = run(name, call)
                sessions.record_result(client_id, seq, result)
            else:
                self.duplicates += 1
            results.append(result)
        return results

    def _run(self, name: str, args: Any) -> Any:
        """Apply one operation and return its result. Hot path."""
        operation = self._registry.get(name)
        if operation is None:
            detail = f'there is no operation "{name[:64]}"'
            # Sessions store this text in older entries, so it must stay as in version 10 there.
            newest = VERSION if self._apply.version >= SEPARATE_SINCE else SEPARATE_SINCE - 1
            if name in self._registries[newest]:
                detail += " until all members of the cluster are upgraded"
            return Rejection("unknown_operation", detail)
        function, least, most, nestable, revocable, _, audited_as, changes_access = operation
        apply = self._apply
        if nestable and name != CHECK:
            meta = apply.meta
            is_deep = meta and len(meta) > 3 and (meta[3] or 0) >= LOOP_DEPTH_MIN  # its hop count
            if is_deep and self._loops.is_needed():
                return self._loops.run(partial(self._run, name, args))
        written = apply.count_written_rows() if audited_as else 0
        if name not in _DATA_OPERATIONS:
            self.changed_metadata = True
        if not least <= len(args) <= most:
            result: Any = malformed(f"{name}: expected {least} to {most} arguments")
        elif apply.quotas and apply.is_metered:
            result = run_metered(apply, name, operation, args)
        elif revocable:
            result = apply.atomically(partial(function, apply, *args))
        else:
            result = function(apply, *args)
        if audited_as and self.connection.total_changes() != written:
            apply.audit(audited_as, args[0] if args else None, result)
        if changes_access:
            self.fingerprints = Fingerprints(self.connection)
        self.operations[name][result.__class__ is Rejection] += 1
        return result

    def _replaced_bytes(self, operations: Any) -> int:
        return replaced_bytes(self.connection, operations, self._apply.version, self._apply)

    def _run_nested(self, name: str, args: Any) -> Any:
        """Apply a handler's effect inside the current checkpoint."""
        operation = self._registry.get(name)
        if operation is None or not (operation.nestable or name in plugins().internal_effects):
            return Rejection("unknown_operation", f'"{name[:64]}" cannot be an effect')
        if args.__class__ is not list:
            return malformed(f"{name}: the arguments must be a list")
        self._apply.is_result_needed = False
        result = self._run(name, args)
        self._apply.is_result_needed = True
        if result.__class__ is Rejection:
            return rejection_for_entry(self._apply.version, result)
        return result

    def _roll_back(self) -> None:
        if self.connection.in_transaction:
            try:
                self.connection.execute("ROLLBACK")
            except apsw.Error:
                # some errors roll back by themselves, and the first error is the one to report
                pass

    # --- entries of the cluster itself ---

    def _record_leader(self, term: int, items: list[Any]) -> list[Any]:
        """Record the leader that the first entry of a term names, once per term (Raft §5.2)."""
        if problem := cluster_entries.leader_problem(items):
            return [problem]
        if term <= self._leader_term:
            return []
        leader, voters, learners = items
        data = (leader, self._leader, term, voters, learners)
        self._apply.emit(CLUSTER_LEADER_ELECTED, None, data, None)
        self._leader, self._leader_term = leader, term
        self.connection.execute("UPDATE meta SET leader = ?, leader_term = ?", (leader, term))
        return []

    def _change_membership(self, items: list[Any]) -> list[Any]:
        """Record that a node was added, promoted, removed or moved.

        Returns the change's revision.
        """
        if problem := cluster_entries.membership_problem(items):
            return [problem]
        change, node, address, members = items
        voters = [name for name, _, _, role in members if role == "voter"]
        learners = [name for name, _, _, role in members if role == "learner"]
        emit = self._apply.emit
        revision = emit(CLUSTER_MEMBERSHIP_CHANGED, None, (voters, learners, node, change), None)
        if change == "removed":
            emit(CLUSTER_NODE_REMOVED, None, (node,), None)
            reports.forget(self.connection, node)
            for hook in plugins().on_node_removed:
                hook(self._apply, node)
            self._apply.release_history(node)
        elif change.startswith("added_"):
            emit(CLUSTER_NODE_ADDED, None, (node, address, change.removeprefix("added_")), None)
        self.members = self._apply.members = members
        self.connection.execute("UPDATE meta SET members = ?", (self._pack(members),))
        return [revision]

    def _operators(self) -> set[str]:
        """Return the names that one operator token has on the members, so it can fail over."""
        members = self.members if self._apply.version >= OPERATORS_SHARE_SINCE else ()
        return {f"operator@{member[0]}" for member in members}
