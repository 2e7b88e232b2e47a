"""The calls of `programs`: what a caller sees is what has happened in the cluster."""

import json
from collections.abc import Sequence

import apsw

from simulation.node.models import AppliedStep, expect, programs
from simulation.violation import Violation
from tremula.errors import DefiniteError, TremulaError
from tremula.events import calls
from tremula.events.event import Event
from tremula.runtime.api.exceptions import Decline


class CallsModel:
    """A call has a number, which is in its program and is its idempotency key."""

    def __init__(self) -> None:
        # By number: the result or the exception of each caller that has used it.
        self.outcomes: dict[int, list[object]] = {}
        self._declined_at: dict[int, int] = {}  # by call, the revision before its refusal

    def apply(self, step: AppliedStep, connection: apsw.Connection) -> None:
        """See `Model`. A refusal leaves no event, so only the operations show its position."""
        if step.name == calls.FINISH_CALL and not step.code and step.args[1] == calls.DECLINED:
            self._declined_at[step.args[0]] = step.revision
        for inner in step.nested:
            self.apply(inner, connection)

    def check(self, log: Sequence[Event]) -> None:
        """Compare each caller's outcome with the log."""
        results = {e.causation_id: e.payload for e in log if e.topic == programs.RESULTS}
        sent = [event for event in log if event.topic.startswith(programs.TOPICS)]
        for number, outcomes in self.outcomes.items():
            events = [each for each in sent if programs.steps_of(each).get("call") == number]
            found = [json.loads(results[e.revision]) for e in events if e.revision in results]
            declined = [
                programs.refusal_at(log, self._declined_at[each.revision], each)
                for each in events
                if each.revision in self._declined_at
            ]
            if len(found) + len(declined) > 1:
                raise Violation(f"call {number} has run more than once: {found + declined}")
            if all(isinstance(each, Decline | DefiniteError) for each in outcomes):
                expect(f"the commits of call {number}, which raised {outcomes[0]!r}", found, [])
            for outcome in outcomes:
                if isinstance(outcome, Decline):
                    expect(f"the reads of the declined call {number}", [outcome.details], declined)
                elif not isinstance(outcome, TremulaError):
                    expect(f"the commits of call {number}", found, [outcome])
