"""A reference model of a competing group: its leases, backoff, limits and order per key.

It is written from docs/reference/consumers.md. `apply` gets each committed operation as a *step*,
with its arguments and result, and raises Violation if the product differs from the model.

The members of a *competing group* lease single events with `group.fetch`, and report a *verdict*
for each with `group.settle`: `ack`, `nack` (failed), `later` (not counted as a delivery), `dead`,
or `extend` for a longer lease. A *unit* is the effects that commit with one event.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Any

import apsw

from pubsub import group_reads
from pubsub.consumer_groups import competing
from simulation.node.competing import leased_events
from simulation.node.models import AppliedStep, expect
from simulation.node.models.job_leases import JobLeases, backoff_ms
from simulation.violation import Violation


@dataclass(slots=True)
class Pending:
    """An event that is neither completed nor a dead letter."""

    key: str | None
    deliveries: int = 0
    due_ms: int = 0  # on the elapsed clock


class CompetingModel:
    """Models one group that starts at the earliest event of one topic."""

    def __init__(self, group: str, topic: str, options: dict[str, Any]) -> None:
        self.skipped: set[int] = set()
        self._group = group
        self._topic = topic
        self._options = options
        self._pending: dict[int, Pending] = {}  # by revision, in the order of the log
        self._dead: list[int] = []
        self._suspects: set[int] = set()  # lost with others, and now delivered alone
        self._leases = JobLeases()
        self._is_paused = False

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """Follow one committed operation, and raise Violation if it contradicts the model."""
        events = [event for event in step.events if event.topic == self._topic]
        self._pending |= {event.revision: Pending(event.key) for event in events}
        if step.code is not None or not step.name.startswith(("group.", "lease.")):
            return
        if step.args[0] == self._group:
            if step.name == "group.fetch":
                self._fetch(step, connection)
            elif step.name == "group.remove":
                self._leases.clear()
                self._dead.clear()
                self._suspects.clear()
            elif step.name == "group.settle":
                self._settle(step)
            elif step.name == "group.skip":
                self._skip(step)
            elif step.name in ("group.pause", "group.resume"):
                self._is_paused = step.name == "group.pause"
        self._leases.follow_sessions(step)
        leased = leased_events(connection, self._group)
        held = Counter(each.member for each in self._leases.values() if not each.is_returned)
        for revision, lease in self._leases.expired(step, leased):
            is_new_suspect = held[lease.member] > 1 and revision not in self._suspects
            if is_new_suspect and not lease.is_returned:
                self._suspects.add(revision)
            is_counted = not (lease.is_returned or is_new_suspect)
            verdict, argument = ("nack", None) if is_counted else ("later", 0)
            self._apply_verdict(revision, verdict, argument, step)
        expect(f"the leased events of {self._group}", leased, sorted(self._leases))
        letters = group_reads.dead_letters(connection, self._group)
        dead = sorted(letter["revision"] for letter in letters)
        expect(f"the dead letters of {self._group}", dead, sorted(self._dead))
        self._leases.check_timer(connection)

    def _deliverable(self, elapsed_ms: int) -> list[int]:
        firsts = {event.key: revision for revision, event in reversed(self._pending.items())}
        return [
            revision
            for revision, event in self._pending.items()
            if revision not in self._leases
            and event.due_ms <= elapsed_ms
            and not (self._options["ordered"] and firsts[event.key] != revision)
        ]

    def _fetch(self, step: AppliedStep, connection: apsw.Connection) -> None:
        _, _, events_max, bytes_max = step.args
        free = 0 if self._is_paused else self._options["max_in_flight"] - len(self._leases)
        allowed = min(free, 1 if bytes_max == 1 else events_max)
        # The result is `[token, deadline_ms, [[revision, delivery count], ...]]`.
        deliverable, delivered = self._deliverable(step.elapsed_ms), step.result[2]
        if len(delivered) > allowed:
            raise Violation(f"{self._group} delivered {delivered}, and its limits allow {allowed}")
        has_suspect = not self._suspects.isdisjoint(revision for revision, _ in delivered)
        if has_suspect and len(delivered) > 1:
            raise Violation(f"{self._group} delivered a suspect among {delivered}")
        for revision, delivery in delivered:
            if revision not in deliverable:
                raise Violation(f"{self._group} delivered {revision}, which is done or must wait")
            deliverable.remove(revision)
            self._pending[revision].deliveries += 1
            expect(f"the delivery of {revision}", delivery, self._pending[revision].deliveries)
        self._leases.grant(step, self._options["lease_ms"])
        view = competing.fetch_state(connection, self._group)
        assert view is not None, "it has just been fetched from"
        left = [revision for revision in deliverable if revision <= view.cursor]
        is_cut_short = has_suspect or (delivered and not self._suspects.isdisjoint(left))
        if left and len(delivered) < allowed and not is_cut_short:
            raise Violation(f"{self._group} did not deliver {left}, which are due")

    def _settle(self, step: AppliedStep) -> None:
        group, member, settlements, _ = step.args
        units = {unit[0].causation_id: unit for unit in step.units()}
        refused: list[tuple[int, str | None]] = []
        for revision, token, verdict, argument in settlements:
            if not self._leases.is_valid(revision, group, member, token, step.elapsed_ms):
                refused.append((revision, "fenced"))
            elif verdict == "extend":
                self._leases[revision].extend(step, argument or self._options["lease_ms"])
            else:
                del self._leases[revision]
                unit = units.pop(revision, []) if verdict == "ack" else []
                codes = [(revision, effect.code) for effect in unit if effect.code]
                refused += codes
                self._apply_verdict(revision, "dead" if codes else verdict, argument, step)
        found = [(revision, code) for revision, code, _ in step.result]
        expect(f"refused settlements of {member}", sorted(found), sorted(refused))
        expect("effects of events that were not completed", list(units), [])

    def _skip(self, step: AppliedStep) -> None:
        _, revision = step.args
        expect(f"the result of skipping {revision}", step.result, revision in self._pending)
        if step.result:
            del self._pending[revision]
            self._leases.pop(revision, None)
            self.skipped.add(revision)

    def _apply_verdict(self, revision: int, verdict: str, argument: Any, step: AppliedStep) -> None:
        event = self._pending[revision]
        if verdict == "later":
            event.deliveries -= 1
            event.due_ms = step.elapsed_ms + argument
        elif verdict == "nack" and event.deliveries < self._options["max_deliveries"]:
            delay_ms = argument[0] if argument else None
            if delay_ms is None:
                delay_ms = backoff_ms(self._options["backoff_ms"], event.deliveries)
            event.due_ms = step.elapsed_ms + delay_ms
        else:
            del self._pending[revision]
            self._dead += [] if verdict == "ack" else [revision]
