"""Check the calls of a handler against its policy: shaping, retries, `after` and scope.

Times are lower bounds ("not earlier than"), so they hold under every fault.

The workload in policies.py records each call as an `ObservedAttempt`, and each successful call
publishes its events' revisions as effects. *Shaping* is debouncing, throttling, batching and rate
limits. An event is *coalesced* if a newer one with its key replaces it. The *archive* has all
events, and `seen_s[revision - 1]` is when a node first applied one. A fencing token stands for one
node's ownership of a partition.

`HandlerCheck.run` first checks each call by itself, then the sequence of calls for each key, and
finally that the log has the right outcome for every event.
"""

import json
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import combinations, pairwise
from typing import Any, Final

from simulation.node.archive import Archive
from simulation.node.workloads.handler_checks import check_key_order, check_no_repeats
from simulation.violation import Violation
from tremula.client.api.admin.hooks import Handled
from tremula.events.event import Event, FailedData
from tremula.groups.assignment import partition_of
from tremula.runtime.api.context import HookContext
from tremula.values.units import parse_duration

TOPIC: Final = "shaped.event"
PARTITIONS: Final = 2
DONE: Final = "shaped.done."
ROUNDING_S: Final = 0.003
FIRST_BACKOFF_S: Final = 0.05  # half of the documented 0.1 s; the other half is random


@dataclass
class ObservedAttempt:
    """One attempt of a handler."""

    number: int  # increases with each call of any handler
    context: HookContext
    labels: Mapping[str, str]  # the labels of its node
    applied: int  # the revision that its node had applied
    running: int  # other calls of the handler in the same hook service
    decided_s: float  # the service started it no earlier than this
    began_s: float
    ended_s: float = 0.0
    outcome: str = "stopped"

    @property
    def revisions(self) -> list[int]:
        return [event.revision for event in self.context.events]

    def __str__(self) -> str:
        return f"attempt {self.context.attempt} at {self.revisions} ({self.began_s:.3f} s)"


def seconds_of(policy: Mapping[str, Any], key: str) -> float:
    """Return a duration of a policy, or 0 if it has none."""
    return parse_duration(policy.get(key, "0s")) / 1000


def starts_per_s(policy: Mapping[str, Any], setting: str) -> int:
    """Return a rate of the policy, or 0 if it is not set."""
    return int(policy.get(setting, "0/s").removesuffix("/s"))


class HandlerCheck:
    """The checks for one handler."""

    def __init__(
        self,
        name: str,
        policy: dict[str, Any],
        calls: Mapping[str, list[ObservedAttempt]],
        archive: Archive,
    ) -> None:
        self._name, self._policy, self._all_calls, self._archive = name, policy, calls, archive
        self._events = {e.revision: e for e in archive.events if e.topic == TOPIC}
        if "filter" in policy:
            least = int(policy["filter"].removeprefix("json.number > "))
            passing = (e for e in self._events.values() if json.loads(e.payload)["number"] > least)
            self._events = {event.revision: event for event in passing}

    def run(self, *, must_finish: bool) -> None:
        """Raise Violation if a guarantee is broken. Without `must_finish`, events may be left."""
        by_key: defaultdict[tuple[object, ...], list[ObservedAttempt]] = defaultdict(list)
        for call in self._all_calls[self._name]:
            self._check_call(call)
            self._check_wait(call)
            self._check_after(call)
            for key in {event.key: None for event in call.context.events}:
                by_key[call.context.fencing_token, key].append(call)
        for calls in by_key.values():
            self._check_retries(calls)
            self._check_key_rates(calls)
        self._check_shared_rate()
        self._check_results(must_finish)

    def check_handled(self, handled: Handled) -> None:
        """Check that the log already has the outcome that `wait_handled` has just returned."""
        revision, event = handled.revision, self._events.get(handled.revision)
        verdicts = {
            e.data[FailedData.REVISION]: e.data[FailedData.VERDICT] for e in self._failures()
        }
        expected = verdicts.get(revision, "pending")
        if event is None:
            expected = "no_match"
        elif revision in self._effects(self._name):
            expected = "done"
        elif self._policy.keys() & {"debounce", "throttle"}:  # it may have been coalesced
            newest = max(each.revision for each in self._events.values() if each.key == event.key)
            expected = "done" if newest > revision else expected
        if handled.state != expected:
            raise Violation(f"wait_handled returned {handled}, but the event is {expected}")

    def _failures(self) -> list[Event]:
        failures = (event for event in self._archive.events if event.topic == "hooks.hook.failed")
        return [event for event in failures if event.data[FailedData.HANDLER] == self._name]

    def _require(self, condition: object, call: ObservedAttempt, problem: str) -> None:
        if not condition:
            raise Violation(f"{self._name}: {call} {problem}")

    def _check_call(self, call: ObservedAttempt) -> None:
        policy, revisions = self._policy, call.revisions
        self._require(self._events.keys() >= set(revisions), call, "ignores the filter")
        self._require(call.outcome != "outlasted its timeout", call, call.outcome)
        self._require(call.running < policy.get("concurrency", 64), call, "exceeds concurrency")
        fits = policy.get("selector", {}).items() <= call.labels.items()
        self._require(fits, call, "ignores the selector")
        size_max = policy.get("batch_max", 1) if call.context.attempt == 1 else 1
        partitions = {partition_of(event.key or "", PARTITIONS) for event in call.context.events}
        is_batch = len(revisions) <= size_max and len(partitions) == 1
        self._require(is_batch and revisions == sorted(revisions), call, "is not a valid batch")

    def _check_wait(self, call: ObservedAttempt) -> None:
        """Check that a debounced event, or a batch that is not full, waited long enough."""
        policy, seen_s, revision = self._policy, self._archive.seen_s, call.revisions[0]
        due_s = seen_s[revision - 1]
        earlier = [r for r, e in self._events.items() if e.key == call.context.key and r < revision]
        self._require(call.context.coalesced <= len(earlier), call, "coalesced too many events")
        if "debounce" in policy:
            first = [*earlier, revision][-1 - call.context.coalesced]
            longest_s = seen_s[first - 1] + seconds_of(policy, "debounce_max")
            due_s = min(due_s + seconds_of(policy, "debounce"), longest_s)
        elif len(call.revisions) < policy.get("batch_max", 1):
            before = (each for each in self._all_calls[self._name] if each.began_s <= call.began_s)
            if not any(each is not call and revision in each.revisions for each in before):
                due_s += seconds_of(policy, "batch_wait")
        self._require(call.began_s >= due_s - ROUNDING_S, call, "did not wait")

    def _check_after(self, call: ObservedAttempt) -> None:
        """Check that the predecessor's effect is applied on this node, or that it gave up."""
        if (other := self._policy.get("after")) is None:
            return
        revision = call.context.revision
        if self._effects(other, call.applied).count(revision):
            return
        attempts = (each for each in self._all_calls[other] if each.revisions == [revision])
        failed = (each for each in attempts if each.outcome != "succeeded")
        has_failed = any(0 < each.ended_s <= call.began_s for each in failed)
        self._require(has_failed, call, f"did not wait for {other}")

    def _is_last(self, call: ObservedAttempt) -> bool:
        """Return whether the policy allows no retry if this attempt fails."""
        is_last = call.outcome == "gave up" or call.context.attempt >= self._policy["max_attempts"]
        return is_last and self._policy.get("on_failure") != "block"

    def _check_retries(self, calls: list[ObservedAttempt]) -> None:
        """Check the number and the backoff of retries under one fencing token."""
        for before, call in pairwise(calls):
            if call.revisions == before.revisions and call.context.attempt > before.context.attempt:
                self._require(not self._is_last(before), call, "follows the last attempt")
                backoff_s = min(FIRST_BACKOFF_S * 2 ** (before.context.attempt - 1), 5.0)
                is_due = call.began_s >= before.ended_s + backoff_s - ROUNDING_S
                self._require(is_due, call, "ignores the backoff")

    def _check_key_rates(self, calls: list[ObservedAttempt]) -> None:
        """Check `throttle` and `rate_per_key` under one fencing token."""
        first_calls = {call.context.revision: call for call in reversed(calls)}
        for call, before in pairwise(first_calls.values() if "throttle" in self._policy else ()):
            if before.context.revision < call.context.revision and before.began_s <= call.began_s:
                due_s = before.decided_s + seconds_of(self._policy, "throttle")
                self._require(call.began_s >= due_s - ROUNDING_S, call, "ignores the throttle")
        if rate := starts_per_s(self._policy, "rate_per_key"):
            for first, last in combinations(range(len(calls)), 2):
                seconds = calls[last].began_s - calls[first].decided_s + ROUNDING_S
                is_within = last - first + 1 <= rate * (1 + seconds)
                self._require(is_within, calls[last], "exceeds the rate of its key")

    def _check_shared_rate(self) -> None:
        """Check `rate` over all nodes. Each further owner may start one attempt early."""
        calls, rate = self._all_calls[self._name], starts_per_s(self._policy, "rate")
        for first, last in combinations(range(len(calls) if rate else 0), 2):
            window = calls[first : last + 1]
            seconds = calls[last].began_s - min(call.decided_s for call in window) + ROUNDING_S
            early = len({(id(c.context.clients), c.context.fencing_token) for c in window}) - 1
            is_within = len(window) <= rate * (1 + seconds) + early
            self._require(is_within, calls[last], "exceeds the rate of the cluster")

    def _effects(self, handler: str, up_to: int | None = None) -> list[int]:
        """Return the revisions that a handler has handled, according to the log up to `up_to`."""
        events = self._archive.events[:up_to]
        return [int(event.payload) for event in events if event.topic == f"{DONE}{handler}"]

    def _check_results(self, must_finish: bool) -> None:
        """Check that each event has one effect, ran out of retries, or was coalesced."""
        name, policy, done = self._name, self._policy, self._effects(self._name)
        check_key_order(name, ((self._events[revision].key, revision) for revision in done))
        verdict = "skipped" if policy.get("on_failure") == "skip" else "dead_letter"
        last_attempts = {
            (call.context.revision, call.context.attempt, verdict)
            for call in self._all_calls[name]
            if self._is_last(call) and call.outcome != "succeeded"
        }
        for event in self._failures():
            revision = event.data[FailedData.REVISION]
            attempts = event.data[FailedData.ATTEMPTS]
            if (revision, attempts, event.data[FailedData.VERDICT]) not in last_attempts:
                raise Violation(f"{name} gave up wrongly: {event.data}")
            done.append(revision)
        check_no_repeats(name, done)
        if not must_finish:
            return
        wanted = list(self._events)
        if policy.keys() & {"debounce", "throttle"}:
            wanted = list(
                {event.key: revision for revision, event in self._events.items()}.values()
            )
        if missing := sorted(set(wanted) - set(done)):
            raise Violation(f"{name} never handled {missing[:10]}")
