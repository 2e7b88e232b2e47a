"""Backoff between attempts."""

import pytest

from hooks.configuration.handlers import parse_handler
from hooks.execution.scheduling.retry import policy_of
from hooks.limits import DEFAULT_LIMITS, HookLimits
from tremula.jobs.backoff import Retries
from tremula.testing.fake_policy import _retries_of

LIMITS = HookLimits(backoff_first_ms=100, backoff_ms_max=1000)


def policy(limits: HookLimits = LIMITS, **options: object) -> Retries:
    table = {"name": "h", "pattern": "a", "type": "in_process", "handler_id": "h"}
    handler, problems = parse_handler(table | options)
    assert handler is not None, problems
    return policy_of(handler, limits)


@pytest.mark.parametrize(
    ("attempt", "ceiling"), [(1, 100), (2, 200), (4, 800), (5, 1000), (1_000, 1000)]
)
def test_backoff_doubles_up_to_a_limit_with_jitter(attempt: int, ceiling: int) -> None:
    """The backoff lies between half of its ceiling and the ceiling, whatever the random number."""
    assert policy().backoff.random_delay_ms(attempt, 0.0) == ceiling // 2
    assert policy().backoff.random_delay_ms(attempt, 0.999_999) == ceiling


def test_max_attempts_includes_the_first_attempt() -> None:
    """The fourth of four attempts is the last."""
    retries = policy(max_attempts=4)
    assert [retries.is_last(attempt) for attempt in (1, 3, 4)] == [False, False, True]
    assert policy(max_attempts=1).is_last(1)


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"max_attempts": 1, "backoff": ["1s", "1m"]},
        {"max_attempts": 2, "backoff": []},
        {"retry_for": "1h", "backoff": "2s", "backoff_max": "1m"},
        {"retry_for": "500ms", "backoff_max": "5s"},
    ],
)
def test_the_fake_has_the_policy_of_a_node(options: dict[str, object]) -> None:
    """It reads the options itself, because the code of nodes may not be installed."""
    fake = _retries_of(options)
    backoff = fake.backoff._replace(delays_ms=tuple(fake.backoff.delays_ms))
    assert fake._replace(backoff=backoff) == policy(DEFAULT_LIMITS, **options)
