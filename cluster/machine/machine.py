"""The replicated state machine: the same log gives the same rows, results and digest everywhere.

`apply` takes one committed entry of the Raft log. `commit` writes the entries since the last commit
in one transaction, together with the applied index, so that exactly the missing entries are applied
again after a crash. `apply` is total: any operation yields a result, or a Rejection that changed
nothing. An exception means a corrupt file, a disk failure, a log of a newer release, or a bug. The
transaction is then rolled back, and the machine is unusable.

This code must not read a clock, use randomness, or depend on anything but the entry and the state.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import apsw
import msgpack

from cluster.access.fingerprints import Fingerprints
from cluster.access.quotas import run_metered
from cluster.etcd import operations as etcd_operations
from cluster.etcd.history import Bounds
from cluster.machine import cluster_entries, idempotency, kv, state
from cluster.machine.corruption import storage_error
from cluster.machine.entry import Entry
from cluster.machine.operations import (
    EACH,
    MEMBERSHIP,
    NO_OP,
    REFUSE,
    REGULAR,
    VERSION,
    VERSION_MIN,
    UnsupportedEntry,
    is_text,
    unpack,
    unseal,
)
from cluster.machine.publishing import publish_each
from cluster.machine.registry import by_version, each_problem, operations_of
from cluster.machine.replaced import replaced_bytes
from cluster.machine.results import Applied, Each, without_messages
from cluster.machine.sessions import NEW, OPERATORS_SHARE_SINCE, OWNED_SINCE, Sessions
from cluster.vetoes import operations as veto_operations
from hooks import routing
from hooks.replicated import registrations, reports, settings, waking
from hooks.replicated.reports import AUDITED_SINCE
from hooks.schedules import file_state
from hooks.schedules import state as schedule_state
from hooks.vetoes import state as veto_rules
from hooks.vetoes.rule import NO_REASON
from hooks.webhooks import state as webhook_state
from pubsub import history, log
from pubsub.publishing import topic_tails
from pubsub.released_wording import rejection_for_entry
from tremula.events import ancestry
from tremula.events.event import (
    AUDIT_CHANGED,
    CLUSTER_LEADER_ELECTED,
    CLUSTER_MEMBERSHIP_CHANGED,
    CLUSTER_NODE_ADDED,
    CLUSTER_NODE_REMOVED,
    VETO_OVERRIDDEN,
)
from tremula.limits.events import NAME_BYTES_MAX
from tremula.limits.keys import DIGESTS_MAX, KEY_BYTES_MAX
from tremula.requests import REQUESTS
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

DIGEST_BYTES: Final = 32
UNCOMMITTED_ENTRIES_MAX: Final = 64
UNCOMMITTED_BYTES_MAX: Final = 128 << 10
"""The limits of one transaction, which is committed between two ticks."""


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
        # Which system topics reach subscribers; None means all.
        self.is_published = routing.topic_filter(settings.publish_topics(connection))
        self.fingerprints = Fingerprints(connection)  # replaced after each change of access rights
        self.digests = {self.applied_index: self.digest}  # of the most recent entries, by index
        self.duplicates = 0  # requests answered from the retry window, since start
        self._leader = meta.leader
        self._leader_term = meta.leader_term
        self._next_client_id = meta.next_client_id
        self._failed = False
        self._disk_error: Exception | None = None  # the cause of the failure
        self._uncommitted = 0  # entries
        self._uncommitted_bytes = 0
        self._pack: Callable[[object], bytes] = msgpack.Packer().pack
        self._sessions = Sessions(connection, aliases=self._operators)
        self._apply = Entry(connection, self._run_nested, self._sessions)
        self.changed_contenders = self._apply.changed_contenders
        self.broken_locks = self._apply.broken_locks
        self.deferred, self.etcd_alarms = self._apply.deferred, self._apply.alarms
        self._apply.job_ended = schedule_state.job_ended
        self._apply.replaced_bytes = partial(replaced_bytes, connection)
        self.wall_ms = self._apply.correction.wall_ms_at(self.steady_ms)
        self._registries = by_version(operations_of(self))
        self._registry = self._registries[VERSION]  # of the entry in progress
        # name -> [done, rejected] since start; metrics, not state
        self.operations = {name: [0, 0] for name in self._registry}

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

    def get(self, key: str) -> kv.Row | None:
        """Return the row of `key`. Call it only between entries. Hot path."""
        return kv.get_cached(self._apply, key, self.expired_until_ms)

    def revisions(self, key: str) -> tuple[int, int, int] | None:
        """Return a key's create revision, mod revision and version, without reading its value."""
        return kv.get_revisions(self._apply, key, self.expired_until_ms)

    @property
    def expired_until_ms(self) -> int:
        """The time up to which keys have expired, and are hidden from reads."""
        return kv.over_ms(self.steady_ms, self.entry_version)

    @property
    def vetoes(self) -> veto_rules.ActiveRules | None:
        """The active veto rules, or None if the cluster has never had any."""
        return self._apply.vetoes

    @property
    def etcd_bounds(self) -> Bounds | None:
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

    def apply(self, index: int, term: int, command: bytes) -> Applied:
        """Apply the entry at `index`.

        An entry that was applied before is ignored, and has no results.
        """
        if index <= self.applied_index:
            return Applied(index, term, [], None, None, self.wall_ms, 0)
        if self._failed or index != self.applied_index + 1:
            raise self._disk_error or AssertionError(f"entry {index} after {self.applied_index}")
        self._failed = True
        try:
            applied = self._apply_entry(index, term, command)
        except apsw.Error as error:
            raise self.fail(error) from error
        except BaseException:
            self._roll_back()
            raise
        self._failed = False
        self._uncommitted += 1
        self._uncommitted_bytes += len(command) + self._apply.copied_bytes
        return applied

    def commit(self) -> None:
        """Commit the entries applied since the last commit.

        After a crash, uncommitted entries are applied again from the Raft log.
        """
        if self._failed:
            raise self._disk_error or AssertionError("what was applied is rolled back")
        if not self._uncommitted:
            return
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
                    self._next_client_id,
                ),
            )
            self.connection.execute("COMMIT")
        except apsw.Error as error:
            raise self.fail(error) from error
        self._uncommitted = self._uncommitted_bytes = 0

    def fail(self, error: apsw.Error) -> Exception:
        """Mark the machine as failed after a disk error.

        Every later call raises the same error, because the first caller to see it may have been
        only a reader.
        """
        self._failed = True
        self._roll_back()
        self._disk_error = storage_error(self.connection.filename, error)
        return self._disk_error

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

    def _apply_entry(self, index: int, term: int, command: bytes) -> Applied:
        apply = self._apply
        apply.term = term
        results = self._interpret(index, term, command)
        if apply.history is not None:
            apply.history.flush()
        if apply.base_revision != self.revision:  # `etcd.raise_revision` has left a gap
            self.cluster_id = ancestry.ClusterId.of(self.cluster_id, history.load(self.connection))
        batch, count = None, apply.revision - apply.base_revision
        if count:
            batch = log.Batch.from_packed(
                apply.base_revision + 1, index, apply.wall_ms, apply.packed_events, count
            )
            log.append(self.connection, batch)
            if apply.sleeper_patterns:
                waking.wake_for(apply, batch)
        self.applied_index = index
        self.applied_term = term
        self.revision = apply.revision
        self.steady_ms = apply.steady_ms
        self.wall_ms = apply.wall_ms
        self.elapsed_ms = apply.elapsed_ms
        self._sessions.flush(index, self.elapsed_ms)
        self._update_digest(command, results, apply.packed_events)
        return Applied(
            index, term, results, batch, apply.shared_terms, apply.wall_ms, apply.trimmed_to
        )

    def _update_digest(
        self, command: bytes, results: list[Any], packed_events: list[bytes]
    ) -> None:
        digest = blake2b(self.digest, digest_size=DIGEST_BYTES)
        headers = (self.applied_index, self.applied_term, self.revision, self._next_client_id)
        digest.update(self._pack(headers))
        digest.update(command)
        # a release may reword its error messages
        digest.update(self._pack(without_messages(results)))
        for packed in packed_events:
            digest.update(packed)
        self.digest = self.digests[self.applied_index] = digest.digest()
        if len(self.digests) > DIGESTS_MAX:
            del self.digests[next(iter(self.digests))]

    def _interpret(self, index: int, term: int, command: bytes) -> list[Any]:
        """Execute a command, with the clocks of its entry."""
        if not self._uncommitted:
            self.connection.execute("BEGIN IMMEDIATE")
        kind = command[0] if command else REGULAR
        if kind > MEMBERSHIP:
            raise UnsupportedEntry("kind", kind, MEMBERSHIP)
        items = unseal(command[1:])
        apply = self._apply
        if items is None:
            apply.begin(index, self.steady_ms, self.elapsed_ms, self.revision)
            return [malformed("the entry is not in Tremula's format")] if command[1:] else []
        # Both clocks are monotonic in the state, whatever the leaders' timestamps were.
        steady_ms = max(self.steady_ms, items[1])
        elapsed_ms = max(self.elapsed_ms, items[2])
        apply.begin(index, steady_ms, elapsed_ms, self.revision)
        version = apply.version = self._sessions.version = items[0]
        if version > self.entry_version:
            webhook_state.migrate(apply, self.entry_version)
            self.entry_version = version
            state.store_entry_version(self.connection, version)
        if kind == REGULAR:
            registry = self._registries.get(version)
            if registry is None:
                raise UnsupportedEntry("version", version, VERSION_MIN)
            self._registry = registry
            return self._run_operations(items[3:])
        if kind == NO_OP:
            return self._record_leader(term, items[3:])
        return self._change_membership(items[3:])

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
            operation = unpack(payload, self.fingerprints, apply.version)
            if isinstance(operation, Rejection):
                add_result(operation)
                continue
            client_id, seq, name, args, apply.meta, apply.own_leases_only, key = operation
            apply.operation = apply.revision
            run = self._run
            if key is not None:
                # Before the veto rules, which may refuse now what was applied then.
                known = idempotency.recall_logged(self.connection, apply.version, key, name)
                if known is not NEW:
                    add_result(known)
                    continue
                run = partial(idempotency.run_and_record, apply, idempotency.Key(*key), run)
            if apply.vetoes is not None:
                passed = veto_operations.check_verdict(apply, name, args)
                if isinstance(passed, Rejection):
                    # Not remembered: the request is retried and evaluated again.
                    known = recall(client_id, seq, apply.actor) if client_id else NEW
                    add_result(passed if known is NEW or name == EACH else known)
                    continue
                name, args, notes = passed
                if notes and (
                    not client_id or name == EACH or recall(client_id, seq, apply.actor) is NEW
                ):
                    veto_rules.record_objections(apply, notes)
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
        problem = each_problem(self._registry, client_id, first_seq, args)
        if problem is not None:
            return malformed(f"{EACH}: {problem}")
        name, calls = args
        sessions, actor = self._sessions, self._apply.actor
        if sessions.is_next_seq(client_id, first_seq, actor):
            revisions = publish_each(self._apply, calls) if name == "publish" else None
            if revisions is not None:
                self.operations[name][0] += len(calls)
            results = Each(revisions or [self._run(name, call) for call in calls])
            sessions.record_results(client_id, first_seq, results)
            return results
        results = Each()
        for seq, call in enumerate(calls, first_seq):
            result = sessions.lookup(client_id, seq, actor)
            if result is NEW:
                result = self._run(name, call)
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
            if name in self._registries[VERSION]:
                detail += " until all members of the cluster are upgraded"
            return Rejection("unknown_operation", detail)
        function, least, most, _, revocable, _, audited_as, changes_access = operation
        written = self.connection.total_changes() if audited_as else 0
        if not least <= len(args) <= most:
            result: Any = malformed(f"{name}: expected {least} to {most} arguments")
        elif self._apply.quotas and self._apply.is_metered:
            result = run_metered(self._apply, name, operation, args)
        elif revocable:
            result = self._apply.atomically(lambda: function(self._apply, *args))
        else:
            result = function(self._apply, *args)
        if audited_as and self.connection.total_changes() != written:
            self._audit(audited_as, args[0] if args else None, result)
        if changes_access:
            self.fingerprints = Fingerprints(self.connection)
        self.operations[name][result.__class__ is Rejection] += 1
        return result

    def _audit(self, request: str, name: Any, result: Any) -> None:
        """Emit the audit event for an administrative change.

        Effects of handlers and operations that wrote nothing are not audited.
        """
        apply = self._apply
        if (
            apply.version >= AUDITED_SINCE
            and apply.is_result_needed
            and result.__class__ is not Rejection
        ):
            data = (None, request, name if isinstance(name, str) else None)
            apply.emit(AUDIT_CHANGED, None, data, apply.meta)

    def _run_nested(self, name: str, args: Any) -> Any:
        """Apply a handler's effect inside the current checkpoint."""
        operation = self._registry.get(name)
        # A node replaces vetoed effects with a refusal.
        if operation is None or not (operation.nestable or name == REFUSE):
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
        voters = [member[0] for member in members if member[3] == "voter"]
        learners = [member[0] for member in members if member[3] == "learner"]
        emit = self._apply.emit
        revision = emit(CLUSTER_MEMBERSHIP_CHANGED, None, (voters, learners, node, change), None)
        if change == "removed":
            emit(CLUSTER_NODE_REMOVED, None, (node,), None)
            reports.forget(self.connection, node)
            registrations.remove_node(self._apply, node)
            file_state.forget_node(self.connection, node)
            veto_rules.forget_node(self._apply, node)
            etcd_operations.forget_node(self._apply, node)
        elif change.startswith("added_"):
            emit(CLUSTER_NODE_ADDED, None, (node, address, change.removeprefix("added_")), None)
        self.members = members
        self.connection.execute("UPDATE meta SET members = ?", (self._pack(members),))
        return [revision]

    # --- operations that need more than the state ---

    def open_session(self, apply: Entry) -> int | Rejection:
        """`session.open []` -> client_id."""
        owner = apply.actor if apply.version >= OWNED_SINCE else None
        result = self._sessions.open(self._next_client_id, apply.elapsed_ms, owner)
        if result.__class__ is int:
            self._next_client_id += 1
        return result

    def close_session(self, apply: Entry, client_id: Any) -> bool | Rejection:
        """`session.close [client_id]` -> whether the caller had such a session."""
        if not is_count(client_id):
            return malformed("session.close: expected an integer")
        if not self._sessions.may_use(self._sessions.owner(client_id), apply.actor):
            return False
        return self._sessions.close(client_id)

    def _operators(self) -> set[str]:
        """Return the names that one operator token has on the members, so it can fail over."""
        members = self.members if self._apply.version >= OPERATORS_SHARE_SINCE else ()
        return {f"operator@{member[0]}" for member in members}

    def expire_sessions(self, apply: Entry, up_to_elapsed_ms: Any) -> int | Rejection:
        """`session.expire [up_to_elapsed_ms]` -> how many sessions expired, never beyond the
        clock."""
        if not is_count(up_to_elapsed_ms):
            return malformed("session.expire: expected a non-negative integer")
        return self._sessions.expire(min(up_to_elapsed_ms, apply.elapsed_ms))

    def register_hooks(self, apply: Entry, node: Any, handlers: Any) -> list[Any] | Rejection:
        """`hook.register [node, handlers]`."""
        return self._reject_non_member(node) or registrations.register(apply, node, handlers)

    def declare_vetoes(self, apply: Entry, node: Any, rules: Any) -> list[str] | Rejection:
        """`veto.declare [node, rules]`."""
        return self._reject_non_member(node) or veto_rules.declare(apply, node, rules)

    def declare_etcd(self, apply: Entry, node: Any, *declaration: Any) -> bool | Rejection:
        """`etcd.declare [node, url, max_age_ms, max_bytes]`."""
        return self._reject_non_member(node) or etcd_operations.declare(apply, node, *declaration)

    def override_vetoes(self, apply: Entry, reason: Any, name: Any, args: Any) -> Any:
        """`veto.override [reason, name, args]`: apply an operation without evaluating the veto
        rules, and emit an event that records the override."""
        is_known = name.__class__ is str and name in self._registry
        if not (is_known and REQUESTS[name].is_overridable):
            return malformed("veto.override: expected a request that veto rules apply to")
        if args.__class__ is not list:
            return malformed("veto.override: expected the request's arguments as a list")
        if not reason or not is_text(reason, NAME_BYTES_MAX):
            return malformed(NO_REASON)
        result = self._run(name, args)
        if not isinstance(result, Rejection):
            about = args[0] if args and is_text(args[0], KEY_BYTES_MAX) else None
            apply.emit(VETO_OVERRIDDEN, None, (name, about, reason), apply.meta)
        return result

    def declare_schedule(
        self,
        apply: Entry,
        node: Any,
        name: Any,
        definition: Any,
        slot_ms: Any = None,
        due_ms: Any = None,
        shown_ms: Any = None,
    ) -> str | Rejection:
        """`schedule.declare [node, name, definition, slot_ms, due_ms, shown_ms]`."""
        times = (slot_ms, due_ms, shown_ms)
        return self._reject_non_member(node) or file_state.declare(
            apply, node, name, definition, *times
        )

    def change_hook_settings(
        self, apply: Entry, values: Any, node: Any = None
    ) -> list[Any] | Rejection:
        """`hook.settings [values, node]`. `node` is None if an operator sent it."""
        refused = None if node is None else self._reject_non_member(node)
        if refused is not None:
            return refused
        result = settings.change(apply, values, node)
        if node is None and not isinstance(result, Rejection):  # files are not audited
            changed = [name for name, _, became in result if became == settings.SET]
            if changed:
                self._audit("hook.settings", ", ".join(changed), result)
        self.is_published = routing.topic_filter(settings.publish_topics(apply.connection))
        return result

    def _reject_non_member(self, node: Any) -> Rejection | None:
        """Reject a declaration from a removed node, because nothing would clean it up later."""
        if not self.members or any(member[0] == node for member in self.members):
            return None
        return Rejection("unknown_member", "the node is not a member of the cluster")
