"""A pytest plugin that tunes the memory of a test worker, as a node does for itself.

A test worker holds millions of objects until it exits: modules, tests and their reports. Scanning
them takes longer than most tests, and each simulated run begins with a full collection.
"""

import gc
from collections.abc import Generator, Iterator

import pytest

from cluster.core.node.process import use_huge_pages

# At the default thresholds, tests that build many objects would scan them again and again.
gc.set_threshold(50_000, 10, 10)


def pytest_configure(config: pytest.Config) -> None:
    """Hypothesis takes its own generator for garbage if the objects that refer to it are frozen."""
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random`")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exempt the collected modules and tests from garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def freeze_survivors() -> Iterator[None]:
    """Exempt the objects that outlive the tests of a module."""
    yield
    gc.collect()
    gc.freeze()
    use_huge_pages()
