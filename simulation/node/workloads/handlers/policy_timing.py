"""Check a handler's calls during the probe: upper bounds on waits, and `priority`.

The probe is a series of events with one key, in a healthy cluster. Its first event shows that each
handler is running. The later ones are checked as long as their partition keeps its owner.

The workload in policies.py publishes the probe and records the calls. `seen_s[revision - 1]` is
when a node first applied an event.
"""

from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Final

from simulation.node.workloads.handlers.policy_checks import (
    FIRST_BACKOFF_S,
    PARTITIONS,
    ObservedAttempt,
    seconds_of,
    starts_per_s,
)
from simulation.violation import Violation

READ_S: Final = 0.25
"""Every node of a healthy cluster reads an event within this time after the first one."""
TIMER_S: Final = 0.03  # how late a timer may fire
CHECKPOINT_S: Final = 0.4
"""The checkpoint interval, and the time to commit a checkpoint."""


class ProbeCheck:
    """The checks for the calls that follow the probe's first event."""

    def __init__(
        self, calls: Mapping[str, list[ObservedAttempt]], revisions: list[int], seen_s: list[float]
    ) -> None:
        self._revisions = revisions
        self._seen_s = seen_s
        self._calls = {name: _under_one_owner(each, revisions) for name, each in calls.items()}

    def check_waits(self, name: str, policy: Mapping[str, Any]) -> None:
        """Check that each call began as soon as the handler's policy allowed it."""
        for before, call in pairwise(self._calls[name]):
            due_s = _next_start_s(before, policy) + TIMER_S
            if call.context.attempt > 1:
                backoff_s = 2 * FIRST_BACKOFF_S * 2 ** (before.context.attempt - 1)
                due_s = max(due_s, before.ended_s + backoff_s + TIMER_S)
            else:
                due_s = max(due_s, self._first_attempt_s(before, call, policy) + READ_S)
            if call.decided_s > due_s:
                raise Violation(f"{name}: {call} is {call.decided_s - due_s:.3f} s late")

    def _first_attempt_s(
        self, before: ObservedAttempt, call: ObservedAttempt, policy: Mapping[str, Any]
    ) -> float:
        """Return when a first attempt is due, on a node that reads events immediately."""
        seen_s = self._seen_s[call.revisions[0] - 1]
        if "debounce" in policy:
            later = (revision for revision in self._revisions if revision > before.revisions[-1])
            oldest_s = self._seen_s[next(later) - 1]
            longest_s = oldest_s + seconds_of(policy, "debounce_max")
            return float(min(seen_s + seconds_of(policy, "debounce"), longest_s))
        if "after" in policy:
            others = [c for c in self._calls[policy["after"]] if c.revisions == call.revisions]
            return max(seen_s, others[-1].ended_s + CHECKPOINT_S) if others else call.began_s
        return float(seen_s + seconds_of(policy, "batch_wait"))

    def check_priority(self, first: str, second: str) -> None:
        """Check the order in which two idle handlers on one node start for an event."""
        starts = [self._idle_starts(name) for name in (first, second)]
        for revision, call in starts[0].items():
            other = starts[1].get(revision, call)
            if other.context.clients is call.context.clients and other.number < call.number:
                raise Violation(f"{second} started before {first} for event {revision}")

    def _idle_starts(self, name: str) -> dict[int, ObservedAttempt]:
        return {
            call.context.revision: call
            for before, call in pairwise(self._calls[name])
            if before.ended_s < self._seen_s[call.context.revision - 1]
        }


def _under_one_owner(calls: list[ObservedAttempt], revisions: list[int]) -> list[ObservedAttempt]:
    """Return the calls for the probe's events until their partition gets another owner."""
    calls = [call for call in calls if call.context.revision in revisions]
    if not calls or calls[0].context.revision != revisions[0]:
        return []
    token = calls[0].context.fencing_token
    return [call for call in calls if call.context.fencing_token == token]


def _next_start_s(before: ObservedAttempt, policy: Mapping[str, Any]) -> float:
    """Return when the key, the throttle and the rates allow the next call at the latest."""
    intervals_s = [seconds_of(policy, "throttle")]
    if rate := starts_per_s(policy, "rate"):
        intervals_s.append(PARTITIONS / rate)
    if rate := starts_per_s(policy, "rate_per_key"):
        intervals_s.append(1 / rate)
    return float(max(before.ended_s, before.began_s + max(intervals_s)))
