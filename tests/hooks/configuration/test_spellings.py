"""The names that handlers share with jobs."""

import pytest

from hooks.configuration.handlers import parse_handler

PYTHON = {"name": "h", "pattern": ">", "type": "in_process", "handler_id": "f"}
SHELL = {"name": "h", "pattern": ">", "type": "shell", "command": "/bin/true"}


@pytest.mark.parametrize(
    ("shared", "original"),
    [
        ({"max_attempts": 1}, {"retry_count": 0}),
        ({"rate": "100/1m"}, {"rate_limit": "100/m"}),
        ({"rate_per_key": "10/5s"}, {"rate_limit_per_key": "2/s"}),
        ({"backoff": "2s"}, {"retry_pauses": ["2s"]}),
        ({"priority": "high"}, {"priority": 50}),
    ],
)
def test_both_spellings_define_the_same_handler(
    shared: dict[str, object], original: dict[str, object]
) -> None:
    """Changing the spelling changes no policy, so older nodes can still read it."""
    for table in PYTHON, SHELL:
        handler, problems = parse_handler(table | shared)
        assert not problems
        assert handler == parse_handler(table | original)[0]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"max_attempts": 0}, "max_attempts: expected an integer from 1 to 11"),
        ({"max_attempts": True}, "max_attempts: expected an integer from 1 to 11"),
        ({"max_attempts": 2, "retry_count": 1}, "max_attempts: cannot be combined"),
        ({"max_atempts": 2}, 'did you mean "max_attempts"'),
        ({"rate": "1/10m"}, "rate: expected whole starts per second, minute or hour"),
        ({"rate": "1/0s"}, "rate: expected"),
        ({"backoff": "1s", "execution_mode": "job"}, "backoff: has no effect in job mode"),
    ],
)
def test_a_problem_uses_the_spelling_of_the_table(keys: dict[str, object], message: str) -> None:
    """Its bounds are those of that spelling too."""
    _, (problem,) = parse_handler(PYTHON | keys)
    assert message in str(problem)
