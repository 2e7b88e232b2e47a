"""Turn a run's journal into the rows of a waterfall.

cluster/gateway/ui/run_rows.js has the same rules.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Final

from cluster.cli.jobs.time_axis import Span
from tremula.events.calls import DECLINED
from tremula.workflows.entries import CANCELLED, COMPLETED, FAILED, TIMED_OUT, WITHDRAWN

REFUSED: Final = "refused"
RETRIED: Final = "retried"
COMPENSATION: Final = "compensation"
MARKS: Final = (FAILED, REFUSED, RETRIED, COMPENSATION)
WORK: Final = ("step", "call", "children")
ROUTINE_FROM: Final = 20  # entries of one kind, from which uneventful ones are folded
SLOW_SHARE: Final = 0.2  # of the time of its kind, from which an entry is never folded
FOLD_MIN: Final = 5
NAMES_MAX: Final = 3  # in the label of a fold

Fields = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Row:
    """An entry of the journal, a fold of entries, a child, or an attempt of the run."""

    kind: str
    name: str
    state: str
    spans: Sequence[Span]
    marks: Sequence[str] = ()
    entry: Fields | None = None

    @property
    def length_ms(self) -> int:
        return max(span.to_ms for span in self.spans) - self.spans[0].from_ms


def entry_rows(entries: Sequence[Fields], now_ms: int) -> Iterator[Row]:
    """Yield a row for each entry. What is open lasts until `now_ms`."""
    has_failed = False
    for entry in entries:
        state = _state_of(entry)
        # A retry of the run resets `attempts`, and keeps `failures`.
        repeated = len(entry["failures"]) - (entry["state"] == FAILED)
        # A step that cannot be cancelled also counts as cleanup, so there must be a cause.
        is_cleanup = entry.get("is_after_exception") or (entry.get("is_cleanup") and has_failed)
        applies = {
            FAILED: state == FAILED,
            REFUSED: state in (DECLINED, REFUSED),
            RETRIED: entry["attempts"] > 1 or repeated > 0,
            COMPENSATION: is_cleanup and entry["kind"] in WORK,
        }
        marks = [mark for mark in MARKS if applies[mark]]
        yield Row(entry["kind"], entry["name"], state, _attempts_of(entry, now_ms), marks, entry)
        has_failed_child = bool(entry["children"] and entry["children"]["failed"])
        has_failed |= has_failed_child or entry["state"] in (FAILED, CANCELLED, TIMED_OUT)


def _state_of(entry: Fields) -> str:
    if entry.get("is_interrupted"):
        return "interrupted"
    if entry["state"] != FAILED:
        return str(entry["state"]).replace("_", " ")
    call = entry.get("call")
    if call and call["status"] == DECLINED:
        return DECLINED
    if call:
        is_refused = not call["id"] and call["status"] != WITHDRAWN
    elif entry["kind"] == "children":
        is_refused = not entry["children"]
    else:
        is_refused = (entry["error"] or "").startswith("effects refused: ")
    return REFUSED if is_refused else FAILED


def _attempts_of(entry: Fields, now_ms: int) -> list[Span]:
    """Return a span for each attempt. That of a repeated one includes the backoff before it."""
    ends = [(failure["ended_ms"], True) for failure in entry["failures"]]
    if entry["state"] != FAILED or not ends:
        ends.append((entry["ended_ms"] or now_ms, entry["state"] == FAILED))
    spans: list[Span] = []
    for end_ms, has_failed in ends:
        from_ms = spans[-1].to_ms if spans else entry["started_ms"]
        is_idle = entry["kind"] != "step" or bool(spans) or not (has_failed or entry["ended_ms"])
        spans.append(Span(from_ms, max(from_ms, end_ms), is_idle, has_failed))
    return spans


def child_row(child: Fields, now_ms: int) -> Row | None:
    """Return the row of a child, unless its job is deleted."""
    if not child.get("submitted_ms"):
        return None
    from_ms = child["submitted_ms"]
    to_ms = max(from_ms, child["ended_ms"] or now_ms)
    spans = [Span(from_ms, to_ms)]
    if child["started_ms"] and (child["ended_ms"] or child["state"] == "running"):
        spans.append(Span(child["started_ms"], to_ms, False, child["state"] == "dead"))
    return Row(" ", f"{child['name']} {child['id']}", child["state"], spans)


def fold(rows: Sequence[Row]) -> Iterator[Row]:
    """Replace each long sequence of uneventful rows by one row."""
    counts = Counter(row.kind for row in rows)
    totals_ms: Counter[str] = Counter()
    for row in rows:
        totals_ms[row.kind] += row.length_ms

    def is_routine(row: Row) -> bool:
        is_slow = row.length_ms > SLOW_SHARE * totals_ms[row.kind]
        return counts[row.kind] >= ROUTINE_FROM and not is_slow and _is_uneventful(row)

    for may_fold, group in groupby(rows, is_routine):
        sequence = list(group)
        if may_fold and len(sequence) >= FOLD_MIN:
            yield _fold_of(sequence)
        else:
            yield from sequence


def _is_uneventful(row: Row) -> bool:
    if row.entry is None or row.state != COMPLETED or row.marks or row.entry.get("warning"):
        return False
    return not (row.entry["children"] and row.entry["children"]["failed"])


def _fold_of(rows: Sequence[Row]) -> Row:
    names = dict.fromkeys(re.sub(r"[ #]*\d+$", "", row.name) for row in rows)
    name = ", ".join(names) if len(names) <= NAMES_MAX else f"{rows[0].name} … {rows[-1].name}"
    noun = "steps" if all(row.kind == "step" for row in rows) else "entries"
    spans = [span for row in rows for span in row.spans]
    return Row(f"{len(rows):,} {noun}", name, COMPLETED, spans)
