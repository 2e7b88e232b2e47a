"""The pytest fixtures `fake_cluster`, `local_cluster` and `simulated_cluster`.

pytest loads this plugin in every run, so a fixture imports its cluster only when a test uses it.
"""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

import pytest

if TYPE_CHECKING:
    from tremula.testing import FakeCluster, LocalCluster, SimulatedCluster

FIXTURE = "simulated_cluster"
SEEDS_DEFAULT = range(20)
SEEDS_MAX = 100_000

_RUNS = pytest.StashKey["SimulatedCluster"]()
_LOCAL = pytest.StashKey["LocalCluster"]()
_FAILED = pytest.StashKey[dict[str, int]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tremula", "simulated clusters (tremula)")
    group.addoption(
        "--tremula-seeds", type=_seeds, default=SEEDS_DEFAULT, metavar="N|A:B",
        help="run each test of a simulated cluster under N seeds, or A to B without B "
        f"(default: the seeds of the test's marker, or {len(SEEDS_DEFAULT)})",
    )  # fmt: skip
    group.addoption(
        "--tremula-seed", type=_seed, default=None, metavar="N", help="replay this one seed",
    )  # fmt: skip
    group.addoption(
        "--tremula-all-seeds", action="store_true",
        help="run on after the first seed under which a test fails",
    )  # fmt: skip
    group.addoption(
        "--tremula-crash-steps", action="store_true",
        help="run each test again with a crash before and after every workflow step is recorded",
    )  # fmt: skip


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_FAILED] = {}
    config.addinivalue_line(
        "markers", "local_cluster(hooks=[], config=''): the arguments of the fixture local_cluster"
    )
    config.addinivalue_line(
        "markers", f"{FIXTURE}(nodes=3, seeds=20): how many nodes and seeds the fixture uses"
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Create one test per seed, so that no state carries over between seeds."""
    if FIXTURE in metafunc.fixturenames:
        options = metafunc.config.option
        marked = _marker_arguments(metafunc.definition)
        seeds: range = options.tremula_seeds
        if options.tremula_seed is not None:
            seeds = range(options.tremula_seed, options.tremula_seed + 1)
        elif seeds is SEEDS_DEFAULT and "seeds" in marked:  # `--tremula-seeds 20` is only equal
            seeds = range(marked["seeds"])
        runs = {f"seed{seed}": (seed, False) for seed in seeds}
        if options.tremula_crash_steps:
            runs |= {f"seed{seed}-crash-steps": (seed, True) for seed in seeds}
        metafunc.parametrize(FIXTURE, list(runs.values()), indirect=True, ids=list(runs))


@pytest.fixture
def fake_cluster() -> Iterator[FakeCluster]:
    """Record the effects of all clients, and run their jobs with `fake_cluster.run_jobs(...)`.

    See docs/guides/testing.md in Tremula's manual.
    """
    from tremula.testing import FakeCluster

    with FakeCluster() as cluster:
        yield cluster


@pytest.fixture
def local_cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """A new, real node that all clients connect to. The marker of this name has its arguments.

    See docs/guides/testing.md in Tremula's manual.
    """
    from tremula.testing import LocalCluster

    marker = request.node.get_closest_marker("local_cluster") or pytest.mark.local_cluster
    with LocalCluster(*marker.args, **marker.kwargs) as cluster:
        request.node.stash[_LOCAL] = cluster
        yield cluster


@pytest.fixture
def simulated_cluster(request: pytest.FixtureRequest) -> SimulatedCluster:
    """A cluster of production nodes on virtual time: `simulated_cluster.run(scenario, hooks=...)`.

    The marker of this name sets the number of nodes and seeds.
    See docs/guides/testing-hooks.md in Tremula's manual.
    """
    from tremula.testing import SimulatedCluster

    if not hasattr(request, "param"):
        pytest.fail(f"ask for {FIXTURE} as an argument of the test: each seed is a test of its own")
    failed = request.config.stash[_FAILED].get(_name(request.node))
    if failed is not None and not request.config.option.tremula_all_seeds:
        pytest.skip(f"seed {failed} has failed; --tremula-all-seeds runs the others too")
    seed, crash_steps = request.param
    if any(mark.name == FIXTURE and "seeds" in mark.kwargs for mark in request.node.callspec.marks):
        _reject_marker(request.node, "pytest.param cannot set seeds; mark the test function")
    nodes = _marker_arguments(request.node).get("nodes")
    simulated = SimulatedCluster(seed, crash_steps=crash_steps, nodes=nodes)
    request.node.stash[_RUNS] = simulated
    return simulated


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Stop the workers before other fixtures undo their patches or empty their databases."""
    if _LOCAL in item.stash:
        item.stash[_LOCAL]._stop_workers()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the node's log, or the run's history and a replay command, to a failure's report."""
    report = yield
    if _LOCAL in item.stash and report.when == "call" and report.failed:
        report.sections.append(("log of local_cluster", item.stash[_LOCAL].log()))
    simulated = item.stash.get(_RUNS, None)
    if simulated is not None and report.when == "call" and report.failed:
        item.config.stash[_FAILED].setdefault(_name(item), simulated.seed)
        option = " --tremula-crash-steps" if simulated.crash_steps else ""
        lines = [*simulated.story(), "", f"replay: {_replay(item, simulated.seed)}{option}"]
        report.sections.append((f"simulated cluster, seed {simulated.seed}", "\n".join(lines)))
    if simulated is not None and report.when == "teardown":
        del item.stash[_RUNS]  # pytest keeps its items, and each run would slow later collections
    return report


def _marker_arguments(test: pytest.Item) -> dict[str, int]:
    """Validate the test's markers, and return each argument from the closest one that has it."""
    arguments: dict[str, int] = {}
    for marker in test.iter_markers(FIXTURE):
        if marker.args:
            _reject_marker(test, "expected keyword arguments, as in (nodes=1, seeds=1)")
        for name, value in marker.kwargs.items():
            if name not in ("nodes", "seeds"):
                _reject_marker(test, f"unknown argument {name!r}; expected nodes or seeds")
            if type(value) is not int or value < 1:
                _reject_marker(test, f"{name}={value!r}: expected a whole number from 1 on")
            if name == "seeds" and value > SEEDS_MAX:
                _reject_marker(test, f"seeds={value}: expected at most {SEEDS_MAX}")
            arguments.setdefault(name, value)
    return arguments


def _reject_marker(test: pytest.Item, problem: str) -> NoReturn:
    pytest.fail(f"{test.nodeid}: marker {FIXTURE}: {problem}", pytrace=False)


def _name(item: Any) -> str:
    """Return a name for the test that is the same for all of its seeds."""
    parameters = dict(item.callspec.params)
    parameters.pop(FIXTURE, None)
    return f"{item.nodeid.partition('[')[0]} {parameters!r}"


def _replay(item: pytest.Item, seed: int) -> str:
    """Return a shell command that replays the seed from pytest's working directory."""
    _, _, inner = item.nodeid.partition("::")
    if list(item.callspec.params) == [FIXTURE]:  # type: ignore[attr-defined]
        inner = inner.partition("[")[0]
    path = os.path.relpath(item.path, item.config.invocation_params.dir)
    return f"pytest {shlex.quote(f'{path}::{inner}')} --tremula-seed {seed}"


def _seed(text: str) -> int:
    try:
        seed = int(text)
    except ValueError:
        seed = -1
    if seed < 0:
        raise argparse.ArgumentTypeError(f"a seed is a whole number from 0 on, not {text!r}")
    return seed


def _seeds(text: str) -> range:
    first, colon, end = text.rpartition(":")
    try:
        seeds = range(int(first) if colon else 0, int(end))
    except ValueError:
        seeds = range(0)
    if not seeds or seeds.start < 0:
        raise argparse.ArgumentTypeError(
            f"how many seeds, as in 50, or which, as in 100:150 (without 150), not {text!r}"
        )
    if len(seeds) > SEEDS_MAX:
        raise argparse.ArgumentTypeError(f"at most {SEEDS_MAX} seeds, not {len(seeds)}")
    return seeds
