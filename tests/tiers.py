"""Divide the seeds of a test between CI and the full tier."""

import pytest


def seeds(count: int, *, in_ci: int) -> list[object]:
    """Return the parameters for `count` seeds."""
    return [*range(in_ci), *(pytest.param(n, marks=pytest.mark.full) for n in range(in_ci, count))]
