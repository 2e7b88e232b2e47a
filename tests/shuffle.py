"""A pytest plugin for `--shuffle SEED`, which runs files, and the tests of each, in random order.

Published plugins shuffle after pytest has grouped the tests by the parameters of shared fixtures,
so they start those fixtures' nodes and workers again for nearly every test.
"""

from hashlib import sha256

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--shuffle", type=int, metavar="SEED", help="run the tests in random order")


def pytest_report_header(config: pytest.Config) -> str | None:
    seed = config.getoption("shuffle")
    return None if seed is None else f"order: --shuffle {seed}"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Two tests keep their order if others are left out, so one file can repeat a failure."""
    seed = config.getoption("shuffle")
    if seed is None:
        return

    def rank(name: str) -> bytes:
        return sha256(f"{seed} {name}".encode()).digest()

    items.sort(key=lambda item: (rank(item.nodeid.partition("::")[0]), rank(item.nodeid)))
