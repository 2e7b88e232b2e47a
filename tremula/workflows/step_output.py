"""`current_step().output`: the live output of one start of a step."""

from tremula.runtime.calls import output
from tremula.runtime.calls.output import Output, Start
from tremula.workflows.attempt import RunAttempt
from tremula.workflows.runtimes.base import RunningStep


class StepOutput:
    """Opens the output on first use, so that other steps do not pay for it."""

    def __init__(
        self, attempt: RunAttempt, context: object, name: str, running: RunningStep
    ) -> None:
        self._attempt = attempt
        self._context = context
        self._name = name
        self._running = running
        self._number = next(attempt.starts)
        self._opened: list[Output] = []  # threads may race to add one, and all use the first
        self._has_ended = False

    def open(self) -> Output:
        """Return the output. It refuses a thread that has outlasted the start."""
        if not self._opened:
            attempt = self._attempt
            start = Start(attempt.queue, attempt.job_id, attempt.token, self._name, self._number)
            self._opened.append(Output(start, self._context, lambda: self._running.is_async))
        if self._has_ended:
            output.close(self._opened[0])
        return self._opened[0]

    def close(self) -> None:
        self._has_ended = True
        if self._opened:
            output.close(self._opened[0])

    async def flush(self) -> tuple[int, ...]:
        """Send the rest, and return the last arguments of the `workflow.step` that keeps it."""
        self._has_ended = True
        if not self._opened:
            return ()
        number = await output.flush(
            self._opened[0], lambda name, args: self._attempt.read(name, *args)
        )
        return () if number is None else (number,)
