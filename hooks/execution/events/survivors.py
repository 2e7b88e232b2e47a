"""The attempts that a worker has started through its previous node. This module does no I/O.

A key starts nothing while it has such *survivors*. One becomes an ordinary attempt if its event is
the next of its key (`work/handover.py`).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from hooks.execution.events.states import KeyState
from tremula.runtime.calls.outcomes import Outcome, Succeeded


@dataclass(eq=False, slots=True)
class Survivor:
    """One attempt, which may have ended already."""

    handler: str
    revision: int
    token: int
    stop: Callable[[], None] | None  # set while its code may run
    attempt: int = 1
    wait: KeyState | None = None  # it has yet to start, after the delay that is its outcome
    outcome: Outcome | None = None
    is_discarded: bool = False
    has_slot: bool = False  # it counts towards `concurrency`, and no event's attempt does that
    follows_effects: bool = False  # of its key, which the previous node has not committed
    on_end: list[Callable[[], None]] = field(default_factory=list)

    @property
    def is_running(self) -> bool:
        return self.stop is not None

    @property
    def may_count(self) -> bool:
        """What it has read with a client is not validated, and may lack the earlier effects."""
        outcome = self.outcome
        if outcome is None or self.wait or not self.follows_effects:
            return not self.is_discarded
        # Only an outcome with effects says whether a client was used.
        return isinstance(outcome, Succeeded) and bool(outcome.effects) and not outcome.used_client

    @property
    def is_relevant(self) -> bool:
        return self.is_running or self.may_count

    def report_to(self, on_end: Callable[[Outcome | None], None]) -> None:
        """Pass on its outcome as soon as it has ended, or None if that does not count."""
        if self.is_running:
            self.on_end.append(lambda: self.report_to(on_end))
        else:
            on_end(self.outcome if self.may_count else None)

    def follow(self, earlier: Survivor) -> None:
        """Note whether the attempt before it has effects, once that is known."""

        def note(outcome: Outcome | None) -> None:
            has_effects = isinstance(outcome, Succeeded) and bool(outcome.effects)
            self.follows_effects = has_effects or earlier.follows_effects

        earlier.report_to(note)

    def end(self, outcome: Outcome | None) -> None:
        self.stop = None
        self.is_discarded |= outcome is None
        self.outcome = None if self.is_discarded else outcome
        for callback in self.on_end:
            callback()

    def discard(self) -> None:
        """Stop it, and let it not count."""
        if self.stop is not None and not self.is_discarded:
            self.stop()
        self.is_discarded = True
        self.outcome = None


class Survivors:
    """Those of one handler."""

    def __init__(self) -> None:
        self.by_key: dict[str, list[Survivor]] = {}  # in the order in which they ran
        self.without_key: list[Survivor] = []  # retention has deleted their events

    def __iter__(self) -> Iterator[Survivor]:
        for each in (*self.by_key.values(), self.without_key):
            yield from each

    def add(self, key: str, survivor: Survivor) -> None:
        """Add a key's newest attempt. If that repeats an event, the later ones did not count."""
        listed = self.by_key.pop(key, [])
        while listed and listed[-1].revision >= survivor.revision and not listed[-1].is_running:
            listed.pop().discard()
        if survivor.is_relevant:
            listed.append(survivor)
        if listed:
            self.by_key[key] = listed
