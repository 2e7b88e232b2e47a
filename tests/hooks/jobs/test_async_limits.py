"""Which of a node's handlers get `async_concurrency`."""

import pytest

from hooks.configuration.handlers import parse_handler
from hooks.jobs.async_limits import attempts_max, with_async_limits
from hooks.limits import HookLimits
from tremula.runtime.project import HAS_DATABASE

EXPLICIT = {"TREMULA_ASYNC_CONCURRENCY": "500"}


@pytest.mark.parametrize(
    ("keys", "environment", "node_max", "expected"),
    [
        ({}, {HAS_DATABASE: "true"}, 128, (16, 16)),
        ({}, {}, 128, (100, 100)),
        ({}, {}, 10, (10, 10)),
        ({}, EXPLICIT, 128, (500, 500)),
        ({"concurrency": 64}, {}, 128, (None, 64)),
        ({"concurrency": 64}, EXPLICIT, 128, (500, 64)),
        ({"handler_id": "sync"}, EXPLICIT, 128, (None, 64)),
        ({"pattern": "a", "execution_mode": "job"}, EXPLICIT, 128, (None, 64)),
    ],
)
def test_only_async_job_functions_get_the_limit(
    keys: dict[str, object], environment: dict[str, str], node_max: int, expected: object
) -> None:
    """The registered `concurrency` stays, so that nodes may differ in the setting."""
    table = {"name": "f", "type": "in_process", "handler_id": "async", "queue": "q", **keys}
    handler, problems = parse_handler(table)
    assert handler is not None, problems
    limits = HookLimits(attempts_in_flight_max=node_max)
    (limited,) = with_async_limits([handler], {"async"}, environment, limits)
    assert (limited.async_concurrency, attempts_max(limited)) == expected
    assert limited.concurrency == 64
