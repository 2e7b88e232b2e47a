"""The delay before a failed job is retried: an exact list, the default list, or exponential."""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

DEFAULT_DELAYS_MS: Final = (1_000, 10_000, 60_000, 600_000)


class Backoff(NamedTuple):
    """The backoff of a job or a queue."""

    delays_ms: Sequence[int]
    is_default: bool = False
    max_ms: int | None = None  # the first delay doubles up to this

    def delay_ms(self, job_id: int, attempt: int) -> int:
        """Return the delay after a failed attempt, which counts from 1."""
        if not self.delays_ms:
            return 0
        if self.max_ms is not None:
            doubled_ms = self.delays_ms[0] << (attempt - 1)
            return with_jitter(min(doubled_ms, self.max_ms), job_id, attempt)
        listed_ms = self.delays_ms[min(attempt, len(self.delays_ms)) - 1]
        return with_jitter(listed_ms, job_id, attempt) if self.is_default else listed_ms


def with_jitter(delay_ms: int, job_id: int, attempt: int) -> int:
    """Shorten a delay by up to half, by the same amount on every node."""
    digest = blake2b(b"%d %d" % (job_id, attempt), digest_size=8).digest()
    return delay_ms - int.from_bytes(digest) % (delay_ms // 2 + 1)


def own_backoff(policy: Mapping[str, Any]) -> Backoff | None:
    """Return a job's own backoff, if it has one."""
    if "backoff_ms" not in policy and "backoff_max_ms" not in policy:
        return None
    return Backoff(policy.get("backoff_ms", DEFAULT_DELAYS_MS), max_ms=policy.get("backoff_max_ms"))
