"""The workflow functions that execute programs.

A *program* is a randomly generated tree of statements (programs.py). The interpreter turns each
statement into a call of the real workflow API, and records its outcome in the run's `Case`. Each
step also publishes a report when it commits. model.py later compares the two.

The function is called again for each attempt or replay, which its fencing token identifies. A
program's *parts* are separated by `run.restart`.
"""

import asyncio
import copy
import inspect
import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, Final

import trio

from simulation.workflows import loops
from simulation.workflows.case import (
    CALLED,
    CANCELLED,
    COMMITTED,
    FAILED,
    INTERRUPTED,
    MESSAGE,
    QUEUE,
    Activity,
    Case,
    StatementOutcome,
)
from simulation.workflows.programs import (
    MAX_ATTEMPTS,
    Block,
    Branches,
    Bug,
    Children,
    Patched,
    Sleep,
    Step,
    Timeout,
    Try,
    Wait,
    calls_in,
)
from tremula import (
    GiveUp,
    On,
    RunCancelled,
    Snooze,
    StepFailed,
    WithEffects,
    current_step,
    publish,
    workflow,
)

SHORT_S: Final = 0.05
SHORT: Final = "50ms"
TIMER_S: Final = 0.1  # long enough to be recorded
_UNWINDING: Final = "unwinding"  # any other exception, such as the one that suspends a run
_ERRORS: Final = {
    RunCancelled: CANCELLED,
    asyncio.CancelledError: INTERRUPTED,
    trio.Cancelled: INTERRUPTED,
}


class _PlannedBug(Exception):
    """The exception that a `Bug` raises."""


def workflows_for(cases: Mapping[str, Case]) -> list[Any]:
    """Return the functions that a worker needs for these cases, which are given by id."""
    has_bug = any(case.program.has_bug for case in cases.values())
    options: dict[str, Any] = {"retry_after_cleanup": False} if has_bug else {}

    async def interpret(run: Any, case_id: str, part: int, earlier: list[Any]) -> None:
        case = cases[case_id]
        if run.context.fencing_token in case.attempts:  # a dry run, which must leave no trace
            case = copy.deepcopy(case)
        await _Interpreter(case, run, [StatementOutcome(*each) for each in earlier]).run_part(part)

    @workflow(QUEUE, **options)
    async def async_program(run: Any, given: Any) -> None:
        await interpret(run, *given)

    @workflow(QUEUE, **options)
    def sync_program(run: Any, given: Any) -> None:
        with suppress(StopIteration):
            interpret(run, *given).send(None)  # it never yields

    @workflow(QUEUE)
    async def program_child(run: Any, given: Any) -> Any:
        case_id, name, position, ending = given

        async def report(what: str) -> Any:
            return publish(COMMITTED, [f"{name}/{position}/{what}", 0, []], key=case_id)

        await run.step("begin", report, "begin")
        await run.sleep("pause", "1d" if ending == "hang" else f"{100 + 150 * position}ms")
        await run.step("end", report, "end")
        if ending == "fail":
            raise GiveUp("a planned failure")
        return position

    return [async_program, sync_program, program_child]


class _Interpreter:
    """One call of the workflow function."""

    def __init__(self, case: Case, run: Any, outcomes: list[StatementOutcome]) -> None:
        self._case = case
        self._run = run
        self._outcomes = outcomes
        self._token = run.context.fencing_token
        self._loop = loops.Asyncio() if case.runtime == "asyncio" else loops.Trio()
        self._is_new_code = case.is_deployed
        self._is_release_0_4 = not hasattr(run, "patched")

    async def run_part(self, part: int) -> None:
        case = self._case
        case.attempts[self._token] = self._outcomes
        block = case.program.parts[part]
        for call in calls_in(block):
            if isinstance(call, Wait) and call.sent == "early":
                case.due_messages[call.name] = call
        await self._block(block)
        if part + 1 < len(case.program.parts):
            outcomes = [list(each) for each in self._outcomes]
            await _result(self._run.restart([case.id, part + 1, outcomes]))

    async def _block(self, block: Block) -> None:
        for statement in block:
            match statement:
                case Step(name, is_call=True):
                    await self._observe(name, self._call(statement))
                case Step(name):
                    await self._observe(name, self._step(statement))
                case Sleep(name):
                    await self._observe(name, self._sleep(statement))
                case Wait(name):
                    await self._observe(name, self._wait(statement))
                case Children(name):
                    await self._observe(name, self._children(statement))
                case Branches(name, kind, blocks):
                    branches: list[loops.Branch] = [partial(self._block, each) for each in blocks]
                    await self._observe(name, self._loop.run_branches(kind, branches))
                case Timeout(body):
                    await self._loop.move_on_after(TIMER_S, partial(self._block, body))
                case Try():
                    await self._try(statement)
                case Bug(join=None):
                    await self._bug(statement)
                case Bug(join=str(kind), beside=beside):
                    branches = [partial(self._bug, statement), partial(self._block, beside)]
                    await self._loop.run_branches(kind, branches)
                case Patched(step):
                    if self._is_release_0_4 or not self._is_new_code:
                        self._case.passed_by_old_code.add(step.name)
                    elif await _result(self._run.patched(step.name)):
                        await self._block((step,))

    async def _observe(self, name: str, work: Awaitable[Any]) -> None:
        """Await a statement, and record its value or its kinds of error."""
        self._case.reached.add(name)
        try:
            value = await work
        except BaseException as error:
            self._outcomes.append(StatementOutcome(name, None, sorted(_kinds_of(error))))
            raise
        self._outcomes.append(StatementOutcome(name, value, []))

    async def _try(self, statement: Try) -> None:
        """Run the body, and then the cleanup if a step has failed or the run was cancelled."""
        try:
            await self._block(statement.body)
        except BaseException as error:
            kinds = _kinds_of(error)
            if _UNWINDING in kinds or kinds == {INTERRUPTED}:
                raise
            await self._block(statement.cleanup)
            if statement.reraises or FAILED not in kinds:
                raise
            if kinds != {FAILED} and isinstance(error, BaseExceptionGroup):
                raise error.split(StepFailed)[1] or error from None  # as `except*` does

    async def _bug(self, bug: Bug) -> None:
        try:
            if not self._is_new_code:
                raise _PlannedBug
            await self._block(() if bug.rest is None else (bug.rest,))
        except _PlannedBug:
            await self._clean_up(bug)
            if bug.ending == "killed":
                self._deploy_and_kill()
            if bug.ending != "swallowed":
                self._case.is_deployed = True
                raise
        else:
            if bug.is_finally:
                await self._clean_up(bug)
        await self._block((bug.after,))
        if not self._is_new_code:
            self._deploy_and_kill()

    async def _clean_up(self, bug: Bug) -> None:
        options: dict[str, Any] = {"harmless": True} if bug.ending == "harmless" else {}
        if isinstance(bug.cleanup, Children):
            await self._children(bug.cleanup)
        elif bug.cleanup.is_call:
            await self._call(bug.cleanup, **options)
        elif bug.ending == "killed unrecorded":
            await self._step(bug.cleanup, on_effect=self._deploy_and_kill)
        else:
            await self._step(bug.cleanup, **options)

    def _deploy_and_kill(self) -> None:
        """End the attempt as the death of its worker would: it sends no further request."""
        self._case.is_deployed = True
        run = getattr(self._run, "_run", self._run)
        raise run._journal.attempt.stop(Snooze())

    async def _step(self, step: Step, on_effect: Callable[[], object] = bool, **extra: Any) -> Any:
        case = self._case
        seen = [each.name for each in self._outcomes if not each.errors]

        def finish() -> Any:
            case.activity.append(Activity(self._token, step.name))
            is_broken = step.needs_repair and not case.is_repaired
            if is_broken or current_step().attempt <= step.failures:
                raise ValueError("a planned failure")
            on_effect()
            report = publish(COMMITTED, [step.name, self._token, seen], key=case.id)
            return WithEffects(self._token, [report])

        async def work() -> Any:
            case.activity.append(Activity(self._token, step.name))
            await self._loop.sleep(step.takes_s)
            return finish()

        function = finish if case.runtime == "sync" else work
        options = {"max_attempts": MAX_ATTEMPTS, "backoff": ["10ms"], **extra}
        if step.failures == MAX_ATTEMPTS and step.takes_s:
            options["max_attempts"] = 1  # so that it fails while other branches are busy
        if step.has_timeout:
            options["timeout"] = SHORT
        return await _result(self._run.step(step.name, function, **options))

    async def _call(self, step: Step, **extra: Any) -> Any:
        """Let called_hook.py do a step's work. Headers may differ between replays."""
        case = self._case
        seen = [each.name for each in self._outcomes if not each.errors]
        is_declined = step.failures == MAX_ATTEMPTS or (step.needs_repair and not case.is_repaired)
        pending = self._run.call(
            step.name,
            "program_step",
            [case.id, step.name, str(step.takes_s)],
            topic=CALLED,
            key=f"{case.id}/{step.name}",
            headers={"attempt": json.dumps([self._token, seen, is_declined])},
            timeout=SHORT if step.has_timeout else None,
            **extra,
        )
        return await _result(pending)

    async def _sleep(self, sleep: Sleep) -> None:
        if sleep.is_until and not self._is_release_0_4:
            now = await _result(self._run.now(f"{sleep.name} now"))
            await _result(self._run.sleep_until(sleep.name, now + timedelta(seconds=SHORT_S)))
        else:
            await _result(self._run.sleep(sleep.name, SHORT))

    async def _wait(self, wait: Wait) -> Any:
        """Wait for a message. Adding the wait to `due_messages` asks the client to send one."""
        case = self._case
        if wait.sent == "on demand":
            case.due_messages[wait.name] = wait
        try:
            message = await _result(self._start_wait(wait))
        finally:
            if wait.sent == "after a deploy":  # the run is being suspended
                case.is_deployed = True
                case.due_messages[wait.name] = wait
        if message is None:
            return None
        case.due_messages[wait.name] = wait  # it may have taken the message for a later wait
        return message.content()

    def _start_wait(self, wait: Wait) -> Any:
        run = self._run
        key = self._case.key_of(wait)
        timeout = SHORT if wait.has_timeout else None
        if wait.kind == "event":
            return run.wait_for(MESSAGE, key=key, name=wait.name, timeout=timeout)
        if wait.kind == "key":
            return run.wait_for_key(key, name=wait.name, timeout=timeout)
        if wait.kind == "first" or (wait.sent == "after a deploy" and self._is_new_code):
            sources = (On.event(MESSAGE, key=key), On.signal(wait.channel))
            return run.first(f"{wait.name} first", *sources, timeout=timeout)
        return run.wait_for_signal(wait.channel, name=wait.name, timeout=timeout)

    async def _children(self, children: Children) -> Any:
        name = children.name
        target = f"{QUEUE}/program_child"
        inputs = [[self._case.id, name, *each] for each in enumerate(children.endings)]
        if len(inputs) == 1:
            return [await _result(self._run.child(name, target, inputs[0]))]
        return await _result(self._run.map(name, target, inputs, concurrency=children.concurrency))


async def _result(returned: Any) -> Any:
    """Return the result of a method of `Run` or of `BlockingRun`."""
    return await returned if inspect.isawaitable(returned) else returned


def _kinds_of(error: BaseException) -> set[str]:
    if isinstance(error, BaseExceptionGroup):
        return {kind for each in error.exceptions for kind in _kinds_of(each)}
    if getattr(error, "code", None) == "withdrawn":  # by a failed `gather`
        return {INTERRUPTED}
    return {FAILED if isinstance(error, StepFailed) else _ERRORS.get(type(error), _UNWINDING)}
