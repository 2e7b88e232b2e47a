"""The marker `simulated_cluster`: its scopes, what overrides it, and its errors."""

import re
from pathlib import Path

import pytest

from tests.harness.pytest_process import run_pytest

pytestmark = pytest.mark.slow

MARKED = """
import gc
import weakref

import pytest

pytestmark = pytest.mark.simulated_cluster(nodes=1, seeds=1)
earlier = weakref.WeakSet()

async def names(cluster):
    return cluster.names

def test_module(simulated_cluster):
    earlier.add(simulated_cluster)
    assert simulated_cluster.run(names) == ["a"]

@pytest.mark.simulated_cluster(seeds=2)
class TestClass:
    def test_seeds(self, simulated_cluster):
        assert simulated_cluster.run(names) == ["a"]

    @pytest.mark.simulated_cluster(seeds=1)
    def test_run(self, simulated_cluster):
        assert simulated_cluster.run(names, nodes=3) == ["a", "b", "c"]

def test_a_finished_run_is_released():
    gc.collect()
    assert not earlier
"""


def write_test(folder: Path, name: str, decorator: str) -> None:
    text = f"import pytest\n{decorator}\ndef test_it(simulated_cluster): pass\n"
    (folder / f"test_{name}.py").write_text(text)


@pytest.mark.costly
def test_the_closest_marker_sets_each_argument_and_run_overrides_it(tmp_path: Path) -> None:
    """`nodes=3` wins although it equals the default. No run outlives its test."""
    (tmp_path / "test_it.py").write_text(MARKED)
    code, output = run_pytest(tmp_path, "--strict-markers", "-rp")
    assert code == 0, output
    assert re.findall(r"PASSED test_it.py::(\S+)", output) == [
        "test_module[seed0]",
        "TestClass::test_seeds[seed0]",
        "TestClass::test_seeds[seed1]",
        "TestClass::test_run[seed0]",
        "test_a_finished_run_is_released",
    ]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("options", "marked", "plain"),
    [
        ([], range(1), range(20)),
        (["--tremula-seeds", "20"], range(20), range(20)),
        (["--tremula-seed", "7"], [7], [7]),
    ],
)
def test_the_command_line_overrides_the_markers_seeds(
    tmp_path: Path, options: list[str], marked: list[int], plain: list[int]
) -> None:
    """`--tremula-seeds 20` wins although it equals the default."""
    write_test(tmp_path, "marked", "@pytest.mark.simulated_cluster(seeds=1)")
    write_test(tmp_path, "plain", "")
    code, output = run_pytest(tmp_path, "--collect-only", "-q", *options)
    assert code == 0, output
    for name, seeds in (("marked", marked), ("plain", plain)):
        assert re.findall(rf"test_{name}.py::test_it\[seed(\d+)]", output) == [*map(str, seeds)]


@pytest.mark.costly
def test_wrong_arguments_are_named(tmp_path: Path) -> None:
    """Each has its own file, so that one pytest process reports them all."""
    problems = {
        "1": "expected keyword arguments, as in (nodes=1, seeds=1)",
        "seed=1": "unknown argument 'seed'; expected nodes or seeds",
        "seeds=0": "seeds=0: expected a whole number from 1 on",
        "nodes=-1": "nodes=-1: expected a whole number from 1 on",
        "nodes=True": "nodes=True: expected a whole number from 1 on",
        "seeds='1'": "seeds='1': expected a whole number from 1 on",
        "seeds=100_001": "seeds=100001: expected at most 100000",
    }
    for number, arguments in enumerate(problems):
        write_test(tmp_path, str(number), f"@pytest.mark.simulated_cluster({arguments})")
    write_test(tmp_path, "nodes", "@pytest.mark.simulated_cluster(nodes=10)")
    (tmp_path / "test_param.py").write_text(
        "import pytest\n"
        "one = pytest.param(1, marks=pytest.mark.simulated_cluster(seeds=1))\n"
        "@pytest.mark.parametrize('size', [one])\n"
        "def test_it(simulated_cluster, size): pass\n"
    )
    code, output = run_pytest(tmp_path, "--continue-on-collection-errors", "--tremula-seed", "0")
    assert code == 1, output
    for number, problem in enumerate(problems.values()):
        assert f"test_{number}.py::test_it: marker simulated_cluster: {problem}" in output
    assert "nodes=10: 1 to 9 are expected" in output
    assert "pytest.param cannot set seeds; mark the test function" in output
