"""A pytest plugin for `--slice K/N`, which runs the K-th of N disjoint slices of the tests."""

import re
from argparse import ArgumentTypeError
from collections import Counter
from collections.abc import Iterable, Iterator
from zlib import crc32

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", type=parse_slice, metavar="K/N", help="run one of N slices")
    parser.addoption("--slice-only", metavar="MARKER", help="slice these tests, and run all others")


@pytest.hookimpl(trylast=True)  # after -m and -k
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("slice") is None:
        return
    wanted, count = config.getoption("slice")
    marker = config.getoption("slice_only")
    sliced = [item for item in items if marker is None or item.get_closest_marker(marker)]
    numbers = dict(zip(sliced, assign_slices([item.nodeid for item in sliced], count), strict=True))
    config.hook.pytest_deselected(items=[item for item in sliced if numbers[item] != wanted])
    items[:] = [item for item in items if numbers.get(item, wanted) == wanted]


def parse_slice(text: str) -> tuple[int, int]:
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise ArgumentTypeError(f"expected K/N with K from 1 to N, such as 2/5, got {text!r}")
    return int(match[1]), int(match[2])


def assign_slices(test_ids: Iterable[str], count: int) -> Iterator[int]:
    """Yield the slice of each test, from 1 to `count`.

    A function's name decides the slice of its first case, so adding a function moves no other test.
    Its other cases follow round-robin, so that the slices cost about the same.
    """
    cases: Counter[str] = Counter()
    for test_id in test_ids:
        function = test_id.partition("[")[0]
        yield (crc32(function.encode()) + cases[function]) % count + 1
        cases[function] += 1
