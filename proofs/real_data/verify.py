"""The checks that run on the nodes' state and the handlers' records after the import.

The check functions are pure: they take keys, events and runs, and return results.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from proofs.real_data.packages import History, digest
from proofs.reporting.outcome import Check
from tests.harness.growing_files import complete_lines
from tremula.events.event import ElectionData, Event, WriteData

WRITE: Final = "hooks.kv.write_committed"
DELETE: Final = "hooks.kv.delete_committed"
EXAMPLES_MAX: Final = 3  # examples in the message of a failed check


class Change(NamedTuple):
    """One event of the key-value store, without its bytes."""

    revision: int
    topic: str
    key: str


@dataclass(slots=True, kw_only=True)
class ScannedLog:
    """The whole event log of one node."""

    history: History = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)
    last_revision: int = 0
    gaps: int = 0  # revisions that do not follow their predecessor
    elected: list[int] = field(default_factory=list)  # the term of each election

    def add(self, event: Event) -> None:
        """Add the next event of the log."""
        self.gaps += event.revision != self.last_revision + 1
        self.last_revision = event.revision
        if event.topic == "hooks.cluster.leader_elected":
            self.elected.append(event.data[ElectionData.TERM])
        if event.topic not in (WRITE, DELETE):
            return
        assert event.key is not None
        change = digest(event.data[WriteData.VALUE]) if event.topic == WRITE else None
        self.history.setdefault(event.key, []).append(change)
        self.changes.append(Change(event.revision, event.topic, event.key))


class Run(NamedTuple):
    """One call of a handler for an event, with its timestamp."""

    timestamp: int
    revision: int
    key: str


def read_runs(folder: Path, handler: str) -> list[Run]:
    """Return the runs recorded by all processes of a handler, oldest first."""
    runs: list[Run] = []
    for file in sorted(folder.glob(f"{handler}-*.log")):
        for line in complete_lines(file):
            timestamp, revision, key = line.split(" ", 2)
            runs.append(Run(int(timestamp), int(revision), key))
    return sorted(runs)


def check_log(
    node: str, scanned: ScannedLog, expected: Mapping[str, Sequence[bytes | None]]
) -> Check:
    """Check that the log has exactly one event per acknowledged change, in order per key."""
    wrong = [
        key
        for key in expected.keys() | scanned.history.keys()
        if list(expected.get(key, ())) != scanned.history.get(key, [])
    ]
    terms_twice = len(scanned.elected) - len(set(scanned.elected))
    detail = (
        f"{len(scanned.changes):,} changes of {len(scanned.history):,} keys, "
        f"{len(scanned.elected)} elections, no gap in {scanned.last_revision:,} revisions"
    )
    if wrong:
        key = min(wrong)
        there, wanted = len(scanned.history.get(key, ())), len(expected.get(key, ()))
        detail = f"{len(wrong)} keys differ; {key}: {there} events, {wanted} acknowledged"
    elif scanned.gaps or terms_twice:
        detail = f"{scanned.gaps} gaps in the revisions, {terms_twice} terms elected twice"
    passed = not (wrong or scanned.gaps or terms_twice)
    return Check(f"log of {node}: one event per change", passed, detail)


def check_values(
    node: str, found: Mapping[str, bytes], expected: Mapping[str, Sequence[bytes | None]]
) -> Check:
    """Check that every key has its last written value and that deleted keys are gone."""
    wanted = {key: changes[-1] for key, changes in expected.items() if changes[-1] is not None}
    wrong = [key for key in wanted.keys() | found.keys() if wanted.get(key) != found.get(key)]
    detail = f"{len(found):,} keys, each with its last value"
    if wrong:
        detail = f"{len(wrong)} keys differ: {', '.join(sorted(wrong)[:EXAMPLES_MAX])}"
    return Check(f"state of {node}: every record", not wrong, detail)


def check_runs(
    handler: str, changes: Sequence[Change], runs: Sequence[Run], repeats_max: int
) -> list[Check]:
    """Check that a handler ran for every matching event, with first runs in order per key.

    Events completed since a killed node's last checkpoint may run again. Those repeats must stay
    within the guaranteed bound.
    """
    ordered: dict[str, list[int]] = {}
    for change in changes:
        ordered.setdefault(change.key, []).append(change.revision)
    positions = dict.fromkeys(ordered, 0)
    seen: set[int] = set()
    early: list[Run] = []
    for run in runs:
        if run.revision in seen:
            continue
        seen.add(run.revision)
        revisions = ordered.get(run.key, [])
        position = positions.get(run.key, 0)
        if position >= len(revisions) or revisions[position] != run.revision:
            early.append(run)
        positions[run.key] = position + 1
    events = {change.revision for change in changes}
    missing, unexpected = events - seen, seen - events
    repeats = len(runs) - len(seen)
    counted = f"{len(events):,} events; {repeats:,} again after a kill, at most {repeats_max:,}"
    if missing or unexpected:
        counted = (
            f"{len(missing)} never ran: {sorted(missing)[:EXAMPLES_MAX]};"
            f" {len(unexpected)} not in the log"
        )
    keys = sum(len(revisions) > 1 for revisions in ordered.values())
    order = f"{keys:,} keys with more than one event"
    if early:
        order = f"{len(early)} too early, like revision {early[0].revision} of {early[0].key}"
    return [
        Check(
            f"{handler}: each event at least once",
            not (missing or unexpected) and repeats <= repeats_max,
            counted,
        ),
        Check(f"{handler}: in order per key", not early, order),
    ]
