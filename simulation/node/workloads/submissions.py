"""Atomic requests of clients, and the check that the log agrees with their responses.

Each submission has a unique name, which its events carry as their correlation id. The log has all
of its events or none, once, and adjacent in one entry. An acknowledged submission is at the
revisions in its response, and a refused one is absent. Each follows everything that was
acknowledged before it began.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from simulation.history import Outcome
from simulation.violation import Violation
from tremula.events.catalogue import HOOK_TOPIC_PREFIX
from tremula.events.event import VALUE_OR_PAYLOAD, Event

Planned = tuple[str, str | None, bytes | None]
"""Topic, key, and value or payload.

None is a delete, which creates no event if the key is absent.
"""

WRITE = "hooks.kv.write_committed"
DELETE = "hooks.kv.delete_committed"


@dataclass(slots=True, eq=False)
class Submission:
    """One request that creates events."""

    name: str
    floor: int  # the newest acknowledged revision when it began
    planned: list[Planned] = field(default_factory=list)  # its events, in their order
    outcome: Outcome = Outcome.OPEN
    revisions: Sequence[int] = ()  # from its acknowledgement

    @property
    def trace(self) -> list[Any]:
        """The trace context that attaches the name to a request."""
        return [self.name, None, 0, None]

    @property
    def items(self) -> list[list[Any]]:
        """The planned events as the items of a batch or a transaction."""
        return [_item(*planned) for planned in self.planned]


class Submissions:
    """The submissions of one workload."""

    def __init__(self, prefix: str) -> None:
        self.by_name: dict[str, Submission] = {}
        self._prefix = f"{prefix}-"
        self.newest = 0  # the newest acknowledged revision

    def begin(self) -> Submission:
        """Start a submission. The caller plans its events."""
        name = f"{self._prefix}{len(self.by_name)}"
        self.by_name[name] = submission = Submission(name, self.newest)
        return submission

    def end(self, submission: Submission, outcome: Outcome, revisions: Sequence[int] = ()) -> None:
        """Record the response. `revisions` are those of its events, in order."""
        submission.outcome = outcome
        submission.revisions = revisions
        self.newest = max(self.newest, *revisions, 0)

    def find(self, event: Event) -> str | None:
        """Return the name of the submission that created an event.

        Events that handlers cause inherit the correlation id, but they have hops or are reports
        about handlers.
        """
        name = event.correlation_id
        if event.topic.startswith(HOOK_TOPIC_PREFIX):
            return None
        if event.hops == 0 and isinstance(name, str) and name.startswith(self._prefix):
            return name
        return None

    def check(self, events: Sequence[Event]) -> None:
        """Raise Violation if the log contradicts a submission."""
        found: dict[str, list[Event]] = defaultdict(list)
        for event in events:
            name = self.find(event)
            if name is not None:
                found[name].append(event)
        if unexpected := found.keys() - self.by_name.keys():
            raise Violation(f"no client submitted {sorted(unexpected)}")
        for name, submission in self.by_name.items():
            _check_one(submission, found.get(name, []))


def _check_one(submission: Submission, events: list[Event]) -> None:
    name, outcome = submission.name, submission.outcome
    revisions = [event.revision for event in events]
    if outcome is Outcome.FAIL and events:
        raise Violation(f"{name} was refused and is in the log at {revisions}")
    if outcome is Outcome.OK and revisions != list(submission.revisions):
        acknowledged = list(submission.revisions)
        raise Violation(
            f"{name} was acknowledged at {acknowledged} and is in the log at {revisions}"
        )
    if not events:
        return
    if not _matches_plan(submission.planned, events):
        raise Violation(f"{name} is not in the log as it was submitted: {events}")
    if revisions != list(range(revisions[0], revisions[0] + len(events))):
        raise Violation(f"{name} is scattered over {revisions}")
    if len({event.log_index for event in events}) != 1:
        raise Violation(f"{name} is in several entries: {events}")
    if revisions[0] <= submission.floor:
        raise Violation(
            f"{name} is at {revisions[0]} and began after {submission.floor} was acknowledged"
        )


def _matches_plan(planned: list[Planned], events: list[Event]) -> bool:
    """Return whether these are the planned events in order. Only deletes may be missing."""
    remaining = iter(events)
    event = next(remaining, None)
    for topic, key, value in planned:
        if event is not None and (event.topic, event.key) == (topic, key):
            if value is not None and event.data[VALUE_OR_PAYLOAD] != value:
                return False
            event = next(remaining, None)
        elif topic != DELETE:
            return False
    return event is None


def _item(topic: str, key: str | None, value: bytes | None) -> list[Any]:
    if topic == DELETE:
        return ["delete", key]
    return ["put", key, value] if topic == WRITE else ["publish", topic, key, value]
