"""A pytest plugin with the profiles of Hypothesis. Only `full` explores new examples."""

import pytest
from hypothesis import HealthCheck, settings

# The duration of an example depends on the machine's load, so it must not fail a test.
settings.register_profile(
    "tremula",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=True,
    database=None,
    print_blob=True,
)
settings.load_profile("tremula")
settings.register_profile("quick", max_examples=20)
settings.register_profile("full", max_examples=1_000, derandomize=False)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Let `--hypothesis-seed` choose the examples."""
    if session.config.getoption("hypothesis_seed", None) is not None:
        settings.register_profile("given-seed", derandomize=False)  # or the seed would be ignored
        settings.load_profile("given-seed")
