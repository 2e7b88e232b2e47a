"""The retry policy of jobs, hooks and the fake cluster: how often, and after which delay.

The state machine runs this code for jobs: a change of their delays needs a new entry version.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

DEFAULT_DELAYS_MS: Final = (1_000, 10_000, 60_000, 600_000)
_DOUBLINGS_MAX: Final = 32  # 1 ms has then become 49 days
_LISTED_JITTER: Final = 0.1  # the listed delays of a hook are lengthened by up to this fraction


class Backoff(NamedTuple):
    """The delays between attempts: an exact list, the default list, or exponential."""

    delays_ms: Sequence[int]
    is_default: bool = False
    max_ms: int | None = None  # the first delay doubles up to this

    def planned_ms(self, attempt: int) -> int:
        """Return the delay after a failed attempt, which counts from 1, without jitter."""
        if not self.delays_ms:
            return 0
        if self.max_ms is None:
            return self.delays_ms[min(attempt, len(self.delays_ms)) - 1]
        doublings = min(attempt - 1, _DOUBLINGS_MAX)
        return min(self.delays_ms[0] << doublings, self.max_ms)

    def delay_ms(self, job_id: int, attempt: int) -> int:
        """Return a job's delay, which every node must compute alike."""
        planned_ms = self.planned_ms(attempt)
        if self.is_default or self.max_ms is not None:
            return with_jitter(planned_ms, job_id, attempt)
        return planned_ms

    def random_delay_ms(self, attempt: int, random: float) -> int:
        """Return a hook's delay. `random` is in [0, 1).

        Half of an exponential delay is random, to spread a burst of failures. The other half is
        fixed, because full jitter could return 0 and retry immediately.
        """
        planned_ms = self.planned_ms(attempt)
        if self.max_ms is None:
            return planned_ms + int(planned_ms * random * _LISTED_JITTER)
        return planned_ms // 2 + int(random * (planned_ms - planned_ms // 2 + 1))


class Retries(NamedTuple):
    """A retry policy."""

    max_attempts: int
    backoff: Backoff
    retry_for_ms: int | None = None  # replaces `max_attempts`

    def is_last(self, attempt: int, failing_ms: int = 0) -> bool:
        """Return whether no retry follows an attempt that failed `failing_ms` after the first."""
        if self.retry_for_ms is None:
            return attempt >= self.max_attempts
        return failing_ms >= self.retry_for_ms

    def with_options(self, options: Mapping[str, Any]) -> Retries:
        """Replace these defaults with the options of a job or a hook. None counts as not given."""
        given = {name: value for name, value in options.items() if value is not None}
        return Retries(
            max_attempts=given.get("max_attempts", self.max_attempts),
            backoff=own_backoff(given) or self.backoff,
            retry_for_ms=given.get("retry_for_ms", self.retry_for_ms),
        )


HOOK_DELAY_MS_FIRST: Final = 100
HOOK_DELAY_MS_MAX: Final = 10_000
HOOK_RETRIES: Final = Retries(4, Backoff((HOOK_DELAY_MS_FIRST,), max_ms=HOOK_DELAY_MS_MAX))
HELD_DELAY_MS_MAX: Final = 600_000  # for an event that holds its key by default
STUCK: Final = "stuck"  # the reason of the wait of keys whose event keeps failing without a limit
STUCK_FAILURES: Final = HOOK_RETRIES.max_attempts  # from which such an event is reported
JOB_RETRIES: Final = Retries(5, Backoff(DEFAULT_DELAYS_MS, is_default=True))


def with_jitter(delay_ms: int, job_id: int, attempt: int) -> int:
    """Shorten a delay by up to half, by the same amount on every node."""
    digest = blake2b(b"%d %d" % (job_id, attempt), digest_size=8).digest()
    return delay_ms - int.from_bytes(digest) % (delay_ms // 2 + 1)


def own_backoff(policy: Mapping[str, Any]) -> Backoff | None:
    """Return the backoff among the options of a job or a hook, if there is one."""
    if "backoff_ms" not in policy and "backoff_max_ms" not in policy:
        return None
    return Backoff(policy.get("backoff_ms", DEFAULT_DELAYS_MS), max_ms=policy.get("backoff_max_ms"))
