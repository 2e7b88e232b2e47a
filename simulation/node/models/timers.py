"""The timers of `programs`: which ones fire, when they fire, and which ones commit.

The delays come from the programs, and not from the operations that the product has made of them.
They count from the program's commit, on the *steady clock*, which follows real time.
"""

import json
from dataclasses import dataclass

import apsw

from simulation.node.models import AppliedStep, expect_timer, programs
from simulation.violation import Violation
from tremula.events.event import Event


@dataclass
class _Timer:
    setter: int  # the revision of the program that has set it
    due_ms: int
    fired: int | None = None  # the revision of its event


class TimersModel:
    """Only the last timer of a name fires and commits, once, unless it is cancelled."""

    def __init__(self) -> None:
        self._programs: dict[int, Event] = {}  # by revision
        self._timers: dict[tuple[str, str | None, str], _Timer] = {}  # by handler, key and name

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """See `Model`."""
        for event in map(programs.carried, step.events):
            if event.topic == programs.RESULTS:
                for revision in json.loads(event.payload)["revisions"]:
                    self._commit(self._programs[revision], step.steady_ms)
            elif event.topic.startswith(programs.TOPICS):
                self._programs[event.revision] = event
                if "timer" in programs.steps_of(event):
                    self._fire(event, step.steady_ms)
        waiting_ms = [each.due_ms for each in self._timers.values() if each.fired is None]
        if not waiting_ms:
            return
        next_ms = min(waiting_ms)
        expect_timer(connection, "delayed.publish", next_ms)
        # The argument is the time up to which the leader wants events published.
        if step.name == "delayed.publish" and next_ms <= min(step.args[0], step.steady_ms):
            raise Violation(f"a timer is late: due at {next_ms}, and not fired at {step.steady_ms}")

    def check(self) -> None:
        """Check that every timer has ended."""
        if self._timers:
            raise Violation(f"timers were lost: {self._timers}")

    def _fire(self, event: Event, now_ms: int) -> None:
        name, setter = programs.steps_of(event)["timer"]
        timer = self._timers.get((programs.handler_of(event), event.key, name))
        if timer is None or timer.setter != setter or timer.fired is not None:
            raise Violation(f"the obsolete timer {event.revision} has fired")
        if now_ms < timer.due_ms:
            raise Violation(f"timer {event.revision} has fired {timer.due_ms - now_ms} ms early")
        timer.fired = event.revision

    def _commit(self, event: Event, now_ms: int) -> None:
        handler = programs.handler_of(event)
        for step in json.loads(event.payload):
            match step:
                case ["set timer", [key, name, delay_ms, *_]]:
                    self._timers[handler, key, name] = _Timer(event.revision, now_ms + delay_ms)
                case ["cancel timer", [key, name, _]]:
                    self._timers.pop((handler, key, name), None)
                case ["timer", [name, _]]:
                    timer = self._timers.pop((handler, event.key, name), None)
                    if timer is None or timer.fired != event.revision:
                        raise Violation(f"the obsolete timer {event.revision} has committed")
