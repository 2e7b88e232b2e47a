"""The names that users write, and those of the fields, which the protocol has."""

from typing import Any

import pytest

from hooks.configuration.assembly import assemble
from hooks.configuration.handlers import parse_handler
from hooks.configuration.keys import KEYS
from hooks.configuration.sections import HooksConfig
from hooks.configuration.tables import written_names
from hooks.execution.scheduling.rates import KeyRate
from hooks.execution.scheduling.retry import policy_of
from hooks.limits import DEFAULT_LIMITS
from hooks.workers.definitions import parse_declaration
from tests.hooks.configuration.declarations import function
from tremula import hook
from tremula.runtime.loading.worker_hooks import find_hooks

PYTHON = {"name": "h", "pattern": ">", "type": "in_process", "handler_id": "f"}
SHELL = {"name": "h", "pattern": ">", "type": "shell", "command": "/bin/true"}


@pytest.mark.parametrize(
    ("shared", "original"),
    [
        ({"max_attempts": 1}, {"retry_count": 0}),
        ({"rate": "100/1m"}, {"rate_limit": "100/m"}),
        ({"rate_per_key": "10/5s"}, {"rate_limit_per_key": "10/5000ms"}),
        ({"backoff": "2s"}, {"retry_pauses": ["2s"]}),
        ({"debounce": "2s"}, {"debounce_ms": 2_000}),
        ({"priority": "high"}, {"priority": 50}),
    ],
)
def test_both_spellings_define_the_same_handler(
    shared: dict[str, object], original: dict[str, object]
) -> None:
    """A file and a request give the same policy."""
    for table in PYTHON, SHELL:
        handler, problems = parse_handler(table | shared)
        assert not problems
        assert handler == parse_handler(table | original, is_protocol=True)[0]


def test_a_file_names_only_two_fields() -> None:
    """The name of any other field that has a spelling is an unknown key, and has no effect."""
    fields = KEYS.keys() - written_names(KEYS).keys()
    for field in fields - {"timeout_ms", "retry_count"}:
        _, (problem,) = parse_handler(SHELL | {field: 1})
        assert str(problem).startswith(f"{field}: unknown key")
    handler, _ = parse_handler(SHELL | {"timeout_ms": 2_000, "retry_count": 5})
    assert handler is not None
    assert handler == parse_handler(SHELL | {"timeout": "2s", "max_attempts": 6})[0]


@pytest.mark.parametrize("option", ["timeout_ms", "retry_count", "debounce_ms"])
def test_a_hook_cannot_name_a_field_but_a_worker_may_send_it(option: str) -> None:
    """A node and a worker each refuse the keyword in their own code."""
    options: Any = {option: 1}
    message = f"{option}: @hook has no such option"
    (problem,) = assemble(HooksConfig(), [function("h", "a.>", **options)]).problems
    assert problem.text == message
    (in_worker,) = find_hooks([hook("a.>", name="h", **options)(lambda context: None)])["h"]
    assert str(in_worker.declaration).startswith(message)
    sent = parse_declaration({"name": "h", "pattern": "a.>", **options}, DEFAULT_LIMITS)
    assert getattr(sent, option) == 1


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"max_attempts": 0}, "max_attempts: expected an integer from 1 to 11"),
        ({"max_attempts": True}, "max_attempts: expected an integer from 1 to 11"),
        ({"max_attempts": 2, "retry_count": 1}, "max_attempts: cannot be combined"),
        ({"max_atempts": 2}, 'did you mean "max_attempts"'),
        ({"backoff": "2m", "backoff_max": "1m"}, "backoff: with backoff_max, backoff is the first"),
        ({"rate": "1/0s"}, "rate: expected"),
        ({"backoff": "1s", "execution_mode": "job"}, "backoff: has no effect in job mode"),
    ],
)
def test_a_problem_uses_the_spelling_of_the_table(keys: dict[str, object], message: str) -> None:
    """Its bounds are those of that spelling too."""
    _, (problem,) = parse_handler(PYTHON | keys)
    assert message in str(problem)


def test_rates_and_backoff_mean_what_they_do_for_jobs() -> None:
    """A rate may have any period, and jitter shortens a doubling delay by up to half."""
    options = {"rate_per_key": "1/10m", "backoff": "2s", "backoff_max": "6s"}
    handler, _ = parse_handler(PYTHON | options)
    assert handler is not None
    assert handler.with_policy(handler.policy()) == handler
    for random, delays in (0.0, [1_000, 2_000, 3_000]), (0.9999, [2_000, 4_000, 6_000]):
        backoff = policy_of(handler, DEFAULT_LIMITS).backoff
        assert [backoff.random_delay_ms(n, random) for n in (1, 2, 3)] == delays
    assert handler.rate_limit_per_key is not None
    rate = KeyRate(handler.rate_limit_per_key, keys_max=1)
    rate.start("k", 0)
    assert rate.due_ms("k", 1) == 600_000
