"""A circuit breaker that pauses a handler on one node when it keeps failing.

    CLOSED      counts consecutive failures     -> OPEN at the threshold
    OPEN        starts nothing                  -> HALF_OPEN after the open period
    HALF_OPEN   starts one attempt, the probe   -> CLOSED if it succeeds, else OPEN

A probe tests the handler and not its event, so `HandlerWork` does not count it as one of the
event's attempts, unless a webhook's receiver blames the event. A pause that a receiver requests
opens the breaker before the threshold, and until that is reached, attempts count as usual.

Outcomes of attempts that started before the last state change are ignored. For this, the caller
keeps the epoch that `start` returns and passes it to `end`.
"""

from enum import Enum


class BreakerState(Enum):
    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class Breaker:
    """Decides whether a handler may start an attempt on this node."""

    def __init__(self) -> None:
        self.state = BreakerState.CLOSED
        self.until_ms = 0  # when OPEN becomes HALF_OPEN
        self.epoch = 0  # incremented on every state change
        self.failures = 0  # consecutive failures, including those of probes
        self.is_requested = False  # whether an attempt has requested the last pause
        self.reset_epoch = 0  # the first epoch since the last `reset`
        self._probing = False

    def admits(self, now_ms: int) -> bool:
        """Return whether an attempt may start."""
        if self.state is BreakerState.OPEN and now_ms >= self.until_ms:
            self._transition(BreakerState.HALF_OPEN)
        if self.state is BreakerState.HALF_OPEN:
            return not self._probing
        return self.state is BreakerState.CLOSED

    def start(self) -> int:
        """Record the start of an attempt that `admits` allowed, and return the current epoch."""
        self._probing = self.state is BreakerState.HALF_OPEN
        return self.epoch

    def end(self, epoch: int, failed: bool, now_ms: int, failures_max: int, open_ms: int) -> bool:
        """Record the outcome of an attempt of `epoch`. Return True if it opened the breaker."""
        if epoch != self.epoch:
            return False
        if not failed:
            self.failures = 0
            if self.state is BreakerState.HALF_OPEN:
                self._transition(BreakerState.CLOSED)
            return False
        self.failures += 1
        if self.state is BreakerState.CLOSED and self.failures < failures_max:
            return False
        self._transition(BreakerState.OPEN)
        self.until_ms = now_ms + open_ms
        return True

    def cancel(self, epoch: int) -> None:
        """Ignore a stopped attempt of `epoch`. If it was the probe, allow another probe."""
        if epoch == self.epoch:
            self._probing = False

    def reset(self) -> None:
        """End any pause and forget all failures, because an operator has dealt with their cause."""
        self._transition(BreakerState.CLOSED)
        self.failures = 0
        self.reset_epoch = self.epoch

    def _transition(self, state: BreakerState) -> None:
        self.state = state
        self.epoch += 1
        self._probing = False
