"""Fixtures of the hook tests."""

import pytest
import trio.testing


@pytest.fixture
def clock(autojump_clock: trio.testing.MockClock) -> trio.testing.MockClock:
    """Use virtual time: a sleep ends as soon as all tasks are waiting."""
    return autojump_clock
