"""One run of a program: what is observed of it, and the requests that a client sends to it.

A *program* is a randomly generated workflow (generator.py). The workflow function that interprets
it (interpreter.py) records here what each attempt saw, and which messages it waits for. A client
polls `next_request` to start, signal, cancel or retry the run. Afterwards model.py checks the
record.
"""

from typing import Any, Final, NamedTuple

from simulation.workflows.generator import generate
from simulation.workflows.programs import Wait
from tremula import Effect, publish, put, signal_workflow, start_workflow

QUEUE: Final = "flows"
QUEUE_OPTIONS: Final = {
    "losses_max": 1_000,
    "max_attempts": 1_000,
    "backoff_ms": [50],
    "keep_ms": 30 * 86_400_000,  # the check needs finished runs, and machines may sleep for hours
}
# Topics. The key of the first two is the id of the run.
COMMITTED: Final = "flows.committed"  # the effect of a step
SENT: Final = "flows.sent"  # commits together with a message
MESSAGE: Final = "flows.message"
CALLED: Final = "flows.called"
# The exceptions that a call or a block can raise
FAILED: Final = "failed"
CANCELLED: Final = "cancelled"
INTERRUPTED: Final = "interrupted"
STOPPED: Final = "stopped"  # the run is dead after the cleanup for a `Bug`


class StatementOutcome(NamedTuple):
    """The outcome of a statement, as the function saw it."""

    name: str
    value: Any
    errors: list[str]


class Activity(NamedTuple):
    """The start or the end of a step's function."""

    token: int
    step: str


class Case:
    """The record of one run. It outlives the run's workers, and so sees all attempts."""

    def __init__(
        self, seed: int, runtime: str, *, has_calls: bool = False, has_bugs: bool = False
    ) -> None:
        self.id = f"{runtime}-{seed}"
        self.runtime = runtime
        self.program = generate(seed, runtime, has_calls=has_calls, has_bugs=has_bugs)
        self.job_id = 0  # until the start is acknowledged
        self.attempts: dict[int, list[StatementOutcome]] = {}  # by fencing token
        self.activity: list[Activity] = []
        self.reached: set[str] = set()  # the statements that any attempt has begun
        self.passed_by_old_code: set[str] = set()  # `Patched` steps passed before the deploy
        self.due_messages: dict[str, Wait] = {}
        self.is_deployed = False  # whether new attempts act as the new version of the code
        self.is_repaired = False  # whether steps with `needs_repair` now succeed
        self._target = f"{QUEUE}/{'sync_program' if runtime == 'sync' else 'async_program'}"
        self._acknowledged: set[str] = set()
        self._messages = 0

    def next_request(self, state: str | None) -> tuple[str, Effect] | None:
        """Return a label and a request that is due, given the state of the run's job."""
        if not self.job_id:
            return "start", start_workflow(self._target, [self.id, 0, []], id=self.id)
        if self.has_ended(state):
            return None
        if state == "dead":
            self.is_repaired = True
            return "retry", Effect("job.retry", (QUEUE, [self.job_id]))
        if self.reached & self.program.cancelled_at and "cancel" not in self._acknowledged:
            return "cancel", Effect("job.cancel", (QUEUE, [self.job_id]))
        for wait in list(self.due_messages.values()):
            if wait.name not in self._acknowledged:
                return wait.name, self._message_for(wait)
        return None

    def acknowledge(self, label: str, result: Any) -> None:
        """Note that a request has succeeded. Until then it is due."""
        self._acknowledged.add(label)
        if label == "start":
            self.job_id = result[0]

    def has_ended(self, state: str | None) -> bool:
        if state == "dead":
            return "retry" in self._acknowledged
        return state in ("completed", "cancelled")

    def key_of(self, wait: Wait) -> str:
        return f"flows/{self.id}/{wait.channel}"

    def _message_for(self, wait: Wait) -> Effect:
        self._messages += 1
        value = f"message {self._messages}"
        if wait.kind == "event":
            message = publish(MESSAGE, value, key=self.key_of(wait))
        elif wait.kind == "key":
            message = put(self.key_of(wait), value)
        else:
            message = signal_workflow(self._target, self.id, wait.channel, value)
        report = publish(SENT, [wait.channel, value], key=self.id)
        return Effect("txn", ([], [[each.name, *each.arguments] for each in (message, report)]))
