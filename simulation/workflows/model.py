"""The reference model for generated workflow programs (programs.py).

The real runtime may execute a workflow function many times, and replays recorded results. That must
be equivalent to executing it once, so the model walks through the program once. Where a race allows
several outcomes, it follows the one that the run's last attempt has seen. That single execution
must explain what all attempts have started and committed. A fencing `token` identifies an attempt.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import accumulate, dropwhile
from typing import Any, NamedTuple

from simulation.workflows.case import (
    CANCELLED,
    COMMITTED,
    FAILED,
    INTERRUPTED,
    SENT,
    STOPPED,
    Case,
    StatementOutcome,
)
from simulation.workflows.programs import (
    MAX_ATTEMPTS,
    Block,
    Branches,
    Bug,
    Call,
    Children,
    Patched,
    Statement,
    Step,
    Timeout,
    Try,
    Wait,
    calls_in,
)


class _Commit(NamedTuple):
    step: str
    token: int
    seen: list[str]  # the results that the function had received when it called the step


def problems_of(case: Case, state: str | None, log: Iterable[tuple[str, Any]]) -> list[str]:
    """Compare a run with the model. `log` has the topic and the content of its events."""
    if state != case.program.final_state:
        last = case.attempts[max(case.attempts)][-3:] if case.attempts else []
        return [f"the run is {state} instead of {case.program.final_state}, after {last}"]
    return _Model(case, log).check()


class _Model:
    """Walks through one program, and collects the problems.

    The method for a statement returns the kinds of error that the statement raises. It also adds
    its steps to `past`, the steps that must have ended before the next statement starts.
    """

    def __init__(self, case: Case, log: Iterable[tuple[str, Any]]) -> None:
        self._case = case
        self._outcomes = {each.name: each for each in case.attempts[max(case.attempts)]}
        self._commits: list[_Commit] = []
        self._channels: dict[str, list[str]] = defaultdict(list)
        for topic, content in log:
            if topic == COMMITTED:
                self._commits.append(_Commit(*content))
            elif topic == SENT:
                channel, message = content
                self._channels[channel].append(message)
        self._calls: set[str] = set()  # that the model has made
        self._returned_calls: set[str] = set()  # to hooks, except for cleanup
        self._problems: list[str] = []

    def check(self) -> list[str]:
        program = self._case.program
        whole = tuple(statement for part in program.parts for statement in part)
        errors = self._block(whole, set(), is_cleanup=False)
        fatal = STOPPED if program.has_bug else FAILED
        expected = {"completed": set(), "dead": {fatal}, "cancelled": {CANCELLED}}
        if errors != expected[program.final_state]:
            self._problems.append(f"the model ends with {sorted(errors)}")
        for commit in self._commits:
            if commit.step.partition("/")[0] not in self._calls:
                self._problems.append(f"{commit.step} has committed, but is never reached")
        self._check_order_of_results({call.name for call in calls_in(whole)})
        return self._problems

    def _check_order_of_results(self, calls: set[str]) -> None:
        final = [name for name, each in self._outcomes.items() if name in calls and not each.errors]
        for commit in self._commits:
            seen = [name for name in commit.seen if name in calls]
            if seen != final[: len(seen)]:
                self._problems.append(f"{commit.step} followed {seen}, but a replay saw {final}")

    def _block(self, block: Block, past: set[str], is_cleanup: bool) -> set[str]:
        for statement in block:
            errors = self._statement(statement, past, is_cleanup)
            if errors:
                return errors
        return set()

    def _statement(self, statement: Statement, past: set[str], is_cleanup: bool) -> set[str]:
        match statement:
            case Branches():
                return self._branches(statement, past, is_cleanup)
            case Timeout(body):
                return self._block(body, past, is_cleanup) - {INTERRUPTED}
            case Try(body, cleanup, reraises):
                errors = self._block(body, past, is_cleanup)
                if errors <= {INTERRUPTED}:
                    return errors
                self._block(cleanup, past, is_cleanup=True)
                return errors if reraises else errors - {FAILED}
            case Bug():
                return self._bug(statement, past)
            case Patched(step):
                was_passed = step.name in self._case.passed_by_old_code
                return set() if was_passed else self._call(step, past, is_cleanup)
            case _:
                return self._call(statement, past, is_cleanup)

    def _bug(self, bug: Bug, past: set[str]) -> set[str]:
        """Check that the fixed code continues only after a harmless cleanup or a mere fallback."""
        self._calls |= {call.name for call in (bug.cleanup, *calls_in(bug.beside))}
        if not bug.stops_run:
            return self._block((*filter(None, [bug.rest]), bug.after), past, is_cleanup=False)
        if bug.ending == "swallowed":
            self._calls.add(bug.after.name)
        if bug.rest is not None and any(step == bug.rest.name for _, step in self._case.activity):
            self._problems.append(f"{bug.rest.name} has started after {bug.cleanup.name}")
        return {STOPPED}

    def _branches(self, branches: Branches, past: set[str], is_cleanup: bool) -> set[str]:
        before = set(past)
        endings = []
        for block in branches.blocks:
            own_past = set(before)
            endings.append(self._block(block, own_past, is_cleanup))
            past |= own_past
        raised = {error for ending in endings for error in ending}
        if branches.kind == "race" and not all(endings):
            raised.discard(INTERRUPTED)
        # `gather` raises only the first error, and an interruption may also come from outside.
        errors = set(self._outcome_of(branches.name).errors)
        if not errors <= raised | {INTERRUPTED} or (raised and not errors):
            self._problems.append(f"{branches.name} raised {sorted(errors)}, not {sorted(raised)}")
        self._check_results_precede(branches)
        return errors

    def _check_results_precede(self, branches: Branches) -> None:
        """Check that the function has the results of its calls to hooks when their join ends."""
        later = set(dropwhile(lambda name: name != branches.name, self._outcomes))
        for call in calls_in((branches,)):
            if call.name in later and call.name in self._returned_calls:
                self._problems.append(f"{call.name} has returned after {branches.name} ended")

    def _outcome_of(self, name: str) -> StatementOutcome:
        """Return a statement's outcome. One without a record was cancelled before it started."""
        return self._outcomes.get(name, StatementOutcome(name, None, [INTERRUPTED]))

    def _call(self, call: Call, past: set[str], is_cleanup: bool) -> set[str]:
        self._calls.add(call.name)
        outcome = self._outcome_of(call.name)
        allowed = [[FAILED] if self._fails(call) else []]
        if not is_cleanup:
            allowed += [[INTERRUPTED], [CANCELLED]]
        if outcome.errors not in allowed:
            self._problems.append(f"{call.name} raised {outcome.errors}, not one of {allowed}")
        if isinstance(call, Step):
            self._step(outcome, past)
            if call.is_call and not (is_cleanup or outcome.errors):
                self._returned_calls.add(call.name)
            if not (is_cleanup or outcome.errors) and self._follows_cancellation(call.name):
                self._problems.append(f"{call.name} has completed after the cancellation")
        elif isinstance(call, Children):
            self._children(call, outcome, past)
        elif isinstance(call, Wait) and not outcome.errors:
            self._receive(call, outcome.value)
        return set(outcome.errors)

    def _fails(self, call: Call) -> bool:
        if isinstance(call, Step) and call.needs_repair:
            return self._case.program.final_state == "dead"  # a compensated failure stays
        if isinstance(call, Step):
            return call.failures >= MAX_ATTEMPTS or call.has_timeout
        return isinstance(call, Children) and "fail" in call.endings

    def _follows_cancellation(self, name: str) -> bool:
        names = list(self._outcomes)
        return any(CANCELLED in self._outcomes[each].errors for each in names[: names.index(name)])

    def _step(self, outcome: StatementOutcome, past: set[str]) -> None:
        commits = [each for each in self._commits if each.step == outcome.name]
        if [each.token for each in commits] != ([] if outcome.errors else [outcome.value]):
            self._problems.append(f"the function saw {outcome}, but the log has {commits}")
        for commit in commits:
            self._check_has_ended(past, commit)
        past.add(outcome.name)

    def _check_has_ended(self, past: set[str], commit: _Commit) -> None:
        """Check that nothing which precedes a step in the program runs or commits behind it."""
        for later in self._commits[self._commits.index(commit) :]:
            if later.step in past:
                self._problems.append(f"{later.step} has committed after {commit.step}")
        has_started = False
        for token, step in self._case.activity:
            has_started |= (token, step) == (commit.token, commit.step)
            if token > commit.token and (step in past or step == commit.step):
                self._problems.append(f"{step} ran again after {commit.step} was recorded")
            elif token == commit.token and has_started and step in past:
                self._problems.append(f"{step} was still running during {commit.step}")

    def _receive(self, wait: Wait, message: str | None) -> None:
        if message is None and wait.has_timeout:
            return
        channel = self._channels[wait.channel]
        expected = channel.pop(0) if channel else "nothing"
        if message != expected:
            self._problems.append(f"{wait.name} received {message} instead of {expected}")

    def _children(self, children: Children, outcome: StatementOutcome, past: set[str]) -> None:
        if outcome.errors not in ([], [FAILED]):
            return  # they are cancelled, and the run does not wait for that
        name = children.name
        positions = list(range(len(children.endings)))
        steps = [each.step for each in self._commits if each.step.startswith(f"{name}/")]
        expected = [f"{name}/{each}/{what}" for each in positions for what in ("begin", "end")]
        if sorted(steps) != expected or not (outcome.errors or outcome.value == positions):
            self._problems.append(f"{name} returned {outcome.value} after {steps}")
        peak = max(accumulate((1 if "begin" in each else -1 for each in steps), initial=0))
        if children.concurrency and peak > children.concurrency:
            self._problems.append(f"{name} had {peak} concurrent children")
        past.update(steps)
