"""The plugins that slice, shuffle, seed and measure the tests."""

import os
import re
from argparse import ArgumentTypeError
from collections import Counter
from pathlib import Path

import pytest

from tests.costs import open_task_clock
from tests.harness.pytest_process import run_pytest
from tests.slices import assign_slices, parse_slice

CASES = """
import pytest
@pytest.mark.parametrize("number", range(5))
def test_many(number): pass
def test_one(): pass
"""
PROPERTY = """
from hypothesis import given, strategies
@given(strategies.integers())
def test_property(number): print(f"drew {number}")
"""
ORPHAN = """
import subprocess, sys
def test_orphan():
    program = "import os, time\\nif os.fork() == 0:\\n while time.process_time() < 0.5: pass"
    subprocess.check_output([sys.executable, "-c", program])
"""


def test_slices_are_even_and_stable() -> None:
    """The cases of a function are spread over all slices, whatever other functions exist."""
    cases = [f"test_a.py::test_seed[{seed}]" for seed in range(12)]
    numbers = list(assign_slices(cases, 4))
    assert Counter(numbers) == {1: 3, 2: 3, 3: 3, 4: 3}
    assert list(assign_slices(["test_a.py::test_new", *cases], 4))[1:] == numbers


@pytest.mark.parametrize("text", ["", "3", "0/4", "5/4", "1/0", "-1/4", "a/b"])
def test_an_impossible_slice_is_refused(text: str) -> None:
    """It would silently select no test."""
    with pytest.raises(ArgumentTypeError, match="such as 2/5"):
        parse_slice(text)


@pytest.mark.slow
def test_each_test_runs_in_one_slice(tmp_path: Path) -> None:
    """The processes hash strings differently."""
    (tmp_path / "test_cases.py").write_text(CASES)
    passed = []
    for number in "12":
        arguments = "-v", f"--slice={number}/2"
        _, output = run_pytest(tmp_path, *arguments, hash_seed=number, plugin="tests.slices")
        passed += re.findall(r"::(\S+) PASSED", output)
    assert sorted(passed) == [*(f"test_many[{n}]" for n in range(5)), "test_one"]


@pytest.mark.slow
def test_only_marked_tests_can_be_sliced(tmp_path: Path) -> None:
    """The others run in every slice."""
    marked = CASES.replace("def test_many", "@pytest.mark.costly\ndef test_many")
    (tmp_path / "test_cases.py").write_text(marked)
    passed = []
    for number in "12":
        arguments = "-v", f"--slice={number}/2", "--slice-only=costly"
        _, output = run_pytest(tmp_path, *arguments, plugin="tests.slices")
        passed += re.findall(r"::(\S+) PASSED", output)
    assert sorted(passed) == [*(f"test_many[{n}]" for n in range(5)), "test_one", "test_one"]


@pytest.mark.slow
@pytest.mark.costly
def test_a_seed_decides_the_shuffled_order(tmp_path: Path) -> None:
    """All workers of a run must collect the same order, although they hash strings differently."""
    (tmp_path / "test_cases.py").write_text(CASES)
    orders = []
    for seed, hash_seed in ("1", "1"), ("1", "2"), ("2", "1"):
        arguments = "-v", f"--shuffle={seed}"
        _, output = run_pytest(tmp_path, *arguments, hash_seed=hash_seed, plugin="tests.shuffle")
        orders.append(re.findall(r"::(\S+) PASSED", output))
    assert orders[0] == orders[1] != orders[2]
    assert sorted(orders[2]) == [*(f"test_many[{n}]" for n in range(5)), "test_one"]


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize(("profile", "repeats"), [("tremula", True), ("full", False)])
def test_only_the_full_profile_explores(tmp_path: Path, profile: str, repeats: bool) -> None:
    """Seeded examples do not depend on the literals of modules that other tests have imported."""
    (tmp_path / "test_property.py").write_text(PROPERTY)
    (tmp_path / "conftest.py").write_text(
        f"import hypothesis, literals; hypothesis.settings.load_profile({profile!r})"
    )
    runs = []
    for literals in ("", "SIZES = 12345, 67890" if repeats else ""):
        (tmp_path / "literals.py").write_text(literals)
        code, output = run_pytest(tmp_path, "-s", plugin="tests.properties")
        assert code == 0, output
        runs.append(re.findall(r"drew (\S+)", output))
    assert len(runs[0]) >= 100
    assert (runs[0] == runs[1]) == repeats


@pytest.mark.slow
def test_a_given_seed_chooses_the_examples(tmp_path: Path) -> None:
    """It replaces the seed that each test has by default."""
    (tmp_path / "test_property.py").write_text(PROPERTY)
    (tmp_path / "literals.py").touch()
    runs = []
    for seed in "12":
        arguments = "-s", "-p", "_hypothesis_pytestplugin", f"--hypothesis-seed={seed}"
        _, output = run_pytest(tmp_path, *arguments, plugin="tests.properties")
        runs.append(re.findall(r"drew (\S+)", output))
    assert runs[0] != runs[1]


@pytest.mark.slow
def test_the_costs_include_an_orphaned_process(tmp_path: Path) -> None:
    """The handler host of a killed node is such a process."""
    try:
        os.close(open_task_clock())
    except pytest.UsageError as error:
        pytest.skip(str(error))
    (tmp_path / "test_orphan.py").write_text(ORPHAN)
    _, output = run_pytest(tmp_path, "--costs", plugin="tests.costs")
    (row,) = re.findall(r".*::test_orphan$", output, re.MULTILINE)
    cpu_s, children_s = map(float, row.split()[:2])
    assert cpu_s >= children_s > 0.4
