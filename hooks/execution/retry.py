"""Decide whether and when to retry a failed attempt.

This is pure code: randomness is passed in as an argument.
"""

from typing import Final

from hooks.limits import HookLimits

JITTER: Final = 0.1
"""Explicitly configured delays are lengthened by up to this fraction."""


def backoff_ms(attempt: int, random: float, limits: HookLimits) -> int:
    """Return the delay after the failed `attempt` (from 1): capped exponential backoff.

    `random` is in [0, 1). Half of the delay is random, to spread a burst of failures. The other
    half is fixed, because full jitter could return 0 and retry immediately.
    """
    doublings = min(attempt - 1, 32)
    ceiling = min(limits.backoff_first_ms << doublings, limits.backoff_ms_max)
    return ceiling // 2 + int(random * (ceiling - ceiling // 2 + 1))


def is_last(attempt: int, retry_count: int) -> bool:
    """Return whether `attempt` (from 1) was the last of one attempt plus `retry_count` retries."""
    return attempt > retry_count
