"""The statements of a workflow program. Each name occurs once in a program.

A *program* describes a workflow function as data. generator.py draws random ones, interpreter.py
executes them with the real workflow API, and model.py checks the results.
"""

from dataclasses import dataclass
from typing import Final

MAX_ATTEMPTS: Final = 2  # of a step


@dataclass(frozen=True)
class Step:
    """A workflow step. It publishes an event when it commits, which the model checks."""

    name: str
    takes_s: float = 0.0  # may be infinite
    failures: int = 0  # this many of its first attempts fail
    has_timeout: bool = False
    needs_repair: bool = False  # it fails until the run is dead and an operator retries it
    is_call: bool = False  # a hook does its work, through `run.call`


@dataclass(frozen=True)
class Sleep:
    """A sleep, which usually causes a replay."""

    name: str
    is_until: bool = False


@dataclass(frozen=True)
class Wait:
    """A wait for the next message of a channel. Concurrent branches have different channels."""

    name: str
    kind: str  # "signal", "event", "key", or "first" for a signal among other sources
    channel: str
    sent: str  # when a message is sent for it: "early", "on demand", "after a deploy" or "never"
    has_timeout: bool = False


@dataclass(frozen=True)
class Children:
    """Children that each run a step, sleep, and run another step."""

    name: str
    endings: tuple[str, ...]  # "return", "fail" or "hang"
    concurrency: int | None = None


@dataclass(frozen=True)
class Branches:
    """Concurrent blocks."""

    name: str
    kind: str  # "group", "gather", or "race", where the first to end cancels the others
    blocks: tuple[Block, ...]


@dataclass(frozen=True)
class Timeout:
    """A block under a timer of the event loop."""

    body: Block


@dataclass(frozen=True)
class Try:
    """A block that is compensated if it fails or the run is cancelled."""

    body: Block
    cleanup: Block
    reraises: bool = False  # whether a failure propagates; a cancellation always does


@dataclass(frozen=True)
class Patched:
    """A step that the deploy adds under `run.patched`."""

    step: Step


@dataclass(frozen=True)
class Bug:
    """An exception outside of steps, which a deploy removes once its cleanup has had an effect.

    `ending` says what becomes of the exception:

    - "escapes", or "harmless" if its cleanup is declared so;
    - "killed" before it can escape, or "killed unrecorded" before the cleanup is even recorded;
    - "swallowed", and the attempt is killed after the step `after`.
    """

    cleanup: Step | Children
    rest: Step | None  # follows the exception in its block, so only the fixed code runs it
    after: Step
    ending: str
    is_finally: bool = False
    join: str | None = None  # if it is in a branch
    beside: Block = ()  # the other branch

    @property
    def stops_run(self) -> bool:
        is_fallback = self.ending == "swallowed" and self.rest is None
        return not (is_fallback or self.ending == "harmless")


Call = Step | Sleep | Wait | Children
Statement = Call | Branches | Timeout | Try | Patched | Bug
Block = tuple[Statement, ...]


@dataclass(frozen=True)
class WorkflowProgram:
    """A workflow function, and what happens to its run."""

    parts: tuple[Block, ...]  # with `run.restart` between them
    final_state: str
    cancelled_at: frozenset[str] = frozenset()  # the run is cancelled once it reaches any of these

    @property
    def has_bug(self) -> bool:
        return any(isinstance(each, Bug) for each in self.parts[-1])


def calls_in(block: Block) -> list[Call]:
    """Return the calls of a block, at any depth, except for those of a `Bug`."""
    calls: list[Call] = []
    for statement in block:
        match statement:
            case Branches():
                calls += [call for each in statement.blocks for call in calls_in(each)]
            case Timeout():
                calls += calls_in(statement.body)
            case Try():
                calls += calls_in(statement.body + statement.cleanup)
            case Patched():
                calls.append(statement.step)
            case Bug():
                pass
            case _:
                calls.append(statement)
    return calls
