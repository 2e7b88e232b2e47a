"""Generate a random workflow from a seed, to test that replays of a workflow are correct.

A *program* is a tree of workflow statements (programs.py), which interpreter.py executes and
model.py checks. Its leaves are *calls*: a step, a sleep, a wait, or the start of child runs. A wait
receives messages from a *channel*, which names a signal or a key. A call blocks forever only where
something will interrupt it, so every program ends.

`_Generator.program` draws a body of calls, branches, timeouts and `Try` blocks. It then adds one of
four scenarios:

- `return`: the run completes, or usually meets a `Bug` first.
- `cancel`: the client cancels the run, which then cleans up.
- `retry`: a step fails until the run is dead, and the client retries the run.
- `deploy`: the code is replaced during a wait. Only the new code has the `Patched` steps.
"""

import itertools
from collections.abc import Callable
from dataclasses import replace
from math import inf
from random import Random
from typing import Any, Final

from simulation.workflows.programs import (
    MAX_ATTEMPTS,
    Block,
    Branches,
    Bug,
    Call,
    Children,
    Patched,
    Sleep,
    Statement,
    Step,
    Timeout,
    Try,
    Wait,
    WorkflowProgram,
    calls_in,
)

DEPTH_MAX: Final = 2  # of nested branches
MAIN: Final = "main"  # the channel of the function's own task


def generate(seed: int, runtime: str, *, has_calls: bool, has_bugs: bool) -> WorkflowProgram:
    """Return a program for "asyncio", "trio" or "sync".

    `has_calls` allows calls to a hook, and `has_bugs` exceptions outside of steps.
    """
    kinds = Random(seed)
    share = kinds.choice([0, 0.4, 0.8]) if has_calls else 0
    return _Generator(Random(f"{runtime}/{seed}"), runtime, lambda: kinds.random() < share).program(
        has_bugs=has_bugs
    )


class _Generator:
    def __init__(self, random: Random, runtime: str, is_call: Callable[[], bool]) -> None:
        self._is_call = is_call
        self._random = random
        self._is_async = runtime != "sync"
        self._joins = ["group", "gather"] if runtime == "asyncio" else ["group"]
        self._numbers = itertools.count(1)
        self._restarts = 0

    def program(self, *, has_bugs: bool) -> WorkflowProgram:
        earlier: tuple[Block, ...] = ()  # the part before the run restarts itself, if any
        if self._chance(0.2):
            earlier = (self._block(MAIN, depth=1),)
            self._restarts += 1
        body = self._block(MAIN, depth=0)
        if self._chance(0.25):  # signals that stay buffered meanwhile
            before, after = (Wait(self._name("wait"), "signal", MAIN, "early") for _ in range(2))
            body = (before, *body, after)
        match self._random.choice(["return", "cancel", "cancel", "retry", "deploy"]):
            case "cancel":
                return self._cancelled(earlier, body)
            case "return" if has_bugs and self._chance(0.9):
                bug = self._bug()
                body += (bug,)
                if bug.stops_run:
                    return WorkflowProgram((*earlier, body), "dead")
            case "retry":
                broken = self._new_step(self._name("broken"), self._duration_s(), needs_repair=True)
                failing = self._beside((broken,), self._calls(MAIN))
                if self._chance(0.4):
                    body += (Try(failing, (self._step("undo"),), reraises=True),)
                    return WorkflowProgram((*earlier, body), "dead")
                body += failing
            case "deploy":
                replaced = Wait(self._name("replaced"), "signal", "deploy", "after a deploy")
                first = Patched(self._step("patch"))
                body = (first, self._step(), *body, replaced, Patched(self._step("patch")))
        body += (self._step(), self._sleep())
        return WorkflowProgram((*earlier, body), "completed")

    def _bug(self) -> Bug:
        ending = self._random.choice(
            ["escapes", "harmless", "killed", "killed unrecorded", "swallowed", "swallowed"]
        )
        cleanup: Step | Children = self._new_step(self._name("refund"), 0.2)
        if ending == "killed unrecorded":
            cleanup = Step(cleanup.name, 0.2)
        elif ending != "harmless" and self._chance(0.2):
            cleanup = Children(cleanup.name, ("return",))
        rest = None if ending == "swallowed" and self._chance(0.6) else self._step("ship")
        bug = Bug(cleanup, rest, self._step(), ending, is_finally=self._chance(0.3))
        if not (self._is_async and self._chance(0.5)):
            return bug
        # A sibling that the exception interrupts would fail in the replay of the fixed code.
        steps = 0 if ending == "harmless" else 3
        beside = tuple(Step(self._name("beside"), 0.01) for _ in range(steps))
        return replace(bug, join=self._random.choice(self._joins), beside=beside)

    def _cancelled(self, earlier: tuple[Block, ...], body: Block) -> WorkflowProgram:
        """Return a program that is cancelled at a random call, or else where it blocks."""
        blocked = self._blocked("silent")
        other: Block = (self._step(), self._step(), self._step())
        if self._chance(0.3):
            other = (Try(other, (self._step("undo"),)),)
        body += self._beside((blocked,), other)
        calls = [call for part in (*earlier, body) for call in calls_in(part)]
        cancelled_at = frozenset([blocked.name, self._random.choice(calls).name])
        cleanup: Block = (self._step("undo"), self._sleep())
        if self._chance(0.3):
            cleanup = self._beside(cleanup, (self._step("undo"),))
        return WorkflowProgram((*earlier, (Try(body, cleanup),)), "cancelled", cancelled_at)

    def _beside(self, block: Block, other: Block) -> Block:
        """Usually return `block` and `other` as concurrent branches, or else `block` alone."""
        if not self._is_async or self._chance(0.2):
            return block
        return (self._branches(self._random.choice(self._joins), [block, other]),)

    def _block(self, channel: str, depth: int) -> Block:
        """Return statements that terminate, and that raise no exceptions of their own."""
        count = self._random.randint(1, 2 if depth else 3)
        return tuple(self._statement(channel, depth) for _ in range(count))

    def _statement(self, channel: str, depth: int) -> Statement:
        if self._chance(0.75 if depth else 0.35):
            return self._call(channel)
        kinds = ["failure"]
        if self._is_async and depth < DEPTH_MAX:
            kinds += ["join", "race", "failing branch", "failing branch"]
        if self._is_async and depth == 0:
            kinds.append("timeout")
        join = self._random.choice(self._joins)
        match self._random.choice(kinds):
            case "join":
                channels = (channel, self._name("channel"))
                return self._branches(join, [self._block(each, depth + 1) for each in channels])
            case "race":
                winner = self._calls(self._name("channel"))
                return self._branches("race", [winner, self._loser(channel, depth, "race")])
            case "failing branch":
                blocks = [(self._failing(),), self._loser(channel, depth, join)]
                return Try((self._branches(join, blocks),), self._cleanup(depth))
            case "timeout":
                # Before entry version 13, a run that waits for children loses its timers.
                return Timeout((self._step(), self._blocked(channel, without="children")))
            case _:
                return Try((self._failing(),), self._cleanup(depth))

    def _cleanup(self, depth: int) -> Block:
        undo = (self._step("undo"),)
        if self._chance(0.1):
            return (Children(self._name("undo"), ("return",)), *undo)
        if depth == 0 and self._chance(0.2):  # in a branch, a sibling could cancel its tasks
            return self._beside(undo, (self._step("undo"),))
        return undo

    def _branches(self, kind: str, blocks: list[Block]) -> Branches:
        self._random.shuffle(blocks)
        return Branches(self._name(kind), kind, tuple(blocks))

    def _loser(self, channel: str, depth: int, kind: str) -> Block:
        """Return a branch that another one will interrupt, unless it ends first."""
        if self._chance(0.5):
            return self._block(channel, depth + 1)
        # The running steps of a failed `gather` must finish, also in nested branches.
        may_be_orphan = kind == "gather" or (depth > 0 and "gather" in self._joins)
        return (self._blocked(channel, without="step" if may_be_orphan else ""),)

    def _calls(self, channel: str) -> Block:
        return tuple(self._call(channel) for _ in range(self._random.randint(1, 2)))

    def _call(self, channel: str) -> Call:
        match self._random.choices(["step", "wait", "sleep", "children"], [3, 4, 1, 2]):
            case ["step"]:
                return self._step()
            case ["wait"]:
                sent = self._random.choice(["early", "early", "on demand", "on demand", "never"])
                return self._wait(channel, sent, has_timeout=sent == "never" or self._chance(0.2))
            case ["sleep"]:
                return self._sleep()
            case _:
                count = self._random.choice([1, 2, 2, 3])
                concurrency = count - 1 if count > 1 and self._chance(0.8) else None
                return Children(self._name("children"), ("return",) * count, concurrency)

    def _failing(self) -> Call:
        name = self._name("failing")
        if self._chance(0.15):
            return Children(name, ("fail", "return"))
        if self._is_async and self._chance(0.2):
            return self._new_step(name, inf, has_timeout=True)
        return self._new_step(name, self._duration_s(), failures=MAX_ATTEMPTS)

    def _blocked(self, channel: str, without: str = "") -> Call:
        """Return a call that never ends by itself, of any kind except `without`."""
        kinds = ["wait", "children", "step", "step"] if self._is_async else ["wait", "children"]
        match self._random.choice([kind for kind in kinds if kind != without]):
            case "step":
                return self._new_step(self._name("endless"), inf)
            case "children":
                return Children(self._name("endless"), ("hang",))
            case _:
                return self._wait(channel, "never", has_timeout=False)

    def _step(self, label: str = "step") -> Step:
        return self._new_step(
            self._name(label), self._duration_s(), failures=int(self._chance(0.15))
        )

    def _new_step(self, name: str, takes_s: float, **fields: Any) -> Step:
        return Step(name, takes_s, is_call=self._is_call(), **fields)

    def _sleep(self) -> Sleep:
        return Sleep(self._name("sleep"), is_until=self._chance(0.2))

    def _wait(self, channel: str, sent: str, *, has_timeout: bool) -> Wait:
        kind = self._random.choice(["signal", "signal", "first", "event", "key"])
        if kind in ("event", "key"):  # only signals are sure to outlast a restart
            channel = f"{channel}-{kind}{self._restarts}"
        return Wait(self._name("wait"), kind, channel, sent, has_timeout)

    def _duration_s(self) -> float:
        return self._random.choice([0.0, 0.0, 0.01, 0.05, 0.2])

    def _name(self, label: str) -> str:
        return f"{label}{next(self._numbers)}"

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability
