"""Tests do not sleep or measure elapsed time on the real clock: both fail on a busy machine.

Wait with `tests.harness.waiting.until`, or use a clock from tests/clocks.py. A sleep that is part
of the workload, such as a slow handler or a pause between writes, needs a `# sleep: REASON` comment
on its line. A lower bound on elapsed time is allowed, because load cannot break it.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
MOCK_CLOCK = re.compile(r"autojump_clock|MockClock")
VIRTUAL_MODULE = re.compile(
    r"^from (tests\.)?simulation\b|^pytestmark = .*idle_clock|^from .* import .*\bsimulated\b", re.M
)
REAL_SLEEP = re.compile(r"(time\.)?sleep")
LOOP_SLEEP = re.compile(r"(trio|asyncio)\.sleep(_until)?")
REAL_ELAPSED = re.compile(r"\b(monotonic|perf_counter|time\.time)\(\) - ")
TRIO_ELAPSED = re.compile(r"\bcurrent_time\(\) - ")


def violations(source: str) -> Iterator[int]:
    """Yield the lines of a test module that depend on real time."""
    lines = source.splitlines()
    is_virtual_module = VIRTUAL_MODULE.search(source)
    has_mock_clock = bool(MOCK_CLOCK.search(source))
    for statement in ast.parse(source).body:
        if is_virtual_module:
            is_virtual = True
        elif isinstance(statement, ast.AsyncFunctionDef) and statement.name.startswith("test_"):
            is_virtual = bool(MOCK_CLOCK.search(ast.unparse(statement.args)))
        else:  # a helper, which the module's mock clock tests may call
            is_virtual = has_mock_clock
        for node in ast.walk(statement):
            if isinstance(node, ast.Call) and "# sleep: " not in lines[node.lineno - 1]:
                if _is_real_sleep(node, is_virtual):
                    yield node.lineno
            elif isinstance(node, ast.Compare) and isinstance(node.ops[-1], ast.Lt | ast.LtE):
                text = ast.unparse(node)
                if REAL_ELAPSED.search(text) or (TRIO_ELAPSED.search(text) and not is_virtual):
                    yield node.lineno


def _is_real_sleep(call: ast.Call, is_virtual: bool) -> bool:
    name = ast.unparse(call.func)
    is_real = REAL_SLEEP.fullmatch(name) or (LOOP_SLEEP.fullmatch(name) and not is_virtual)
    return bool(is_real) and ast.unparse(call.args[0]) != "0"


def test_no_test_depends_on_real_time() -> None:
    """Benchmarks, proofs and sample handlers are not test modules, so they are not checked."""
    found = [
        f"{path.relative_to(TESTS.parent)}:{line}"
        for path in sorted(TESTS.rglob("test_*.py"))
        if re.search(r"sleep|\(\) - ", source := path.read_text())
        for line in violations(source)
    ]
    assert not found, "\n".join([__doc__, *found])


@pytest.mark.parametrize(
    ("source", "is_violation"),
    [
        ("def test_a(): time.sleep(1)", True),
        ("def test_a(): time.sleep(1)  # sleep: a slow handler", False),
        ("async def test_a(): await trio.sleep(1)", True),
        ("async def test_a(clock: MockClock): await trio.sleep(1)", False),
        ("async def test_a(clock: MockClock): assert monotonic() - began < 1", True),
        ("async def test_a(): assert trio.current_time() - began < 1", True),
    ],
)
def test_the_check_finds_violations(source: str, is_violation: bool) -> None:
    """Virtual time and explained sleeps are allowed."""
    assert bool(list(violations(source))) == is_violation
