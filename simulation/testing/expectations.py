"""Compare what an external system received with the committed events: exactly once, in order.

Pure code. It describes each mismatch, with the revisions of the events.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Literal

from tremula.events.ancestry import event_id
from tremula.events.event import Event
from tremula.events.topics import closest

By = Literal["key", "revision", "event_id"] | Callable[[Event], Hashable]
"""How the external system identifies an event."""

LINES_MAX = 10
"""Further mismatches of one kind are counted, not listed."""

DescribeEvent = Callable[[Event], Sequence[str]]
"""Returns additional details about an event, as lines of text."""


def identify(by: By, cluster_id: str) -> Callable[[Event], Hashable]:
    """Return the function that `by` names."""
    if callable(by):
        return by
    named: dict[str, Callable[[Event], Hashable]] = {
        "key": lambda event: event.key,
        "revision": lambda event: event.revision,
        "event_id": lambda event: event_id(cluster_id, event.revision),
    }
    if by not in named:
        raise ValueError(
            f"by={by!r}: one of {', '.join(named)} is expected, or a function of an event"
        )
    return named[by]


def exactly_once_problem(
    topic: str,
    events: Sequence[Event],
    found: Iterable[Hashable],
    of: Callable[[Event], Hashable],
    describe: DescribeEvent,
) -> str | None:
    """Describe the mismatches, or return None if `found` has every event exactly once."""
    wanted: dict[Hashable, list[Event]] = {}
    for event in events:
        wanted.setdefault(of(event), []).append(event)
    counts = Counter(found)
    wrong: dict[str, list[str]] = {"missing": [], "duplicated": []}
    for value, same in wanted.items():
        if (count := counts.pop(value, 0)) != len(same):
            lines = wrong["missing" if count < len(same) else "duplicated"]
            lines += _describe_events(f"{_times(count, len(same))} {value!r}", same, describe)
    wrong["unexpected"] = [f"{count} x {value!r}, of no event" for value, count in counts.items()]
    if not any(wrong.values()):
        return None
    counted = ", ".join(f"{len(lines)} {heading}" for heading, lines in wrong.items() if lines)
    report = [f"of {len(events)} events on {topic}, each expected exactly once: {counted}"]
    for heading, lines in wrong.items():
        report += _listed(heading, lines)
    return "\n".join(report)


def order_problem(
    topic: str,
    events: Sequence[Event],
    found: Iterable[Hashable],
    of: Callable[[Event], Hashable],
    *,
    per_key: bool,
) -> str | None:
    """Describe the items that are out of log order, or return None.

    A repeated item counts at its first position.
    """
    by_value: dict[Hashable, Event] = {}
    for event in events:
        other = by_value.setdefault(of(event), event)
        if other is not event:
            raise ValueError(
                f"the events of revisions {other.revision} and {event.revision} are both "
                f"{of(event)!r}: say with by= how to tell them apart"
            )
    newest: dict[Hashable, Event] = {}
    wrong: list[str] = []
    for value in dict.fromkeys(found):
        if value not in by_value:
            continue
        event = by_value[value]
        lane = _order_key(event) if per_key else None
        before = newest.setdefault(lane, event)
        if before.revision > event.revision:
            key = f"key {_order_key(event)!r}: " if per_key else ""
            wrong.append(
                f"{key}{value!r} (revision {event.revision}) came after {of(before)!r} "
                f"(revision {before.revision})"
            )
        else:
            newest[lane] = event
    if not wrong:
        return None
    how = "in order per key" if per_key else "in order"
    report = f"of {len(events)} events on {topic}, expected {how}: {len(wrong)} out of order"
    return "\n".join([report, *_listed("out of order", wrong)])


def empty_topic_message(topic: str, log: Iterable[Event]) -> str:
    """Explain that a topic has no events, so that any assertion about it would pass."""
    topics = sorted({event.topic for event in log})
    nearest = closest(topic, topics)
    meant = f' (did you mean "{nearest}"?)' if nearest else ""
    listed = ", ".join(topics) or "none at all"
    return f'no event on "{topic}" was committed{meant}; the log has events on: {listed}'


def _order_key(event: Event) -> str:
    return event.topic if event.key is None else event.key


def _times(count: int, wanted: int) -> str:
    many = "never" if count == 0 else "once" if count == 1 else f"{count} times"
    return many if wanted == 1 else f"{many} instead of {wanted} times"


def _describe_events(what: str, events: Sequence[Event], describe: DescribeEvent) -> list[str]:
    revisions = ", ".join(str(event.revision) for event in events)
    noun = "revision" if len(events) == 1 else "revisions"
    details = [f"    {line}" for event in events for line in describe(event)]
    return ["\n".join([f"{what} ({noun} {revisions})", *details])]


def _listed(heading: str, lines: Sequence[str]) -> list[str]:
    shown = [f"  {heading}: {line}" for line in lines[:LINES_MAX]]
    if len(lines) > LINES_MAX:
        shown.append(f"  {heading}: {len(lines) - LINES_MAX} more")
    return shown
