"""Tests of `./dev bench measurements` that run no benchmark."""

import argparse
import math
import sys
from pathlib import Path
from typing import Any

import pytest

from benchmarks.measurements import __main__ as runner
from benchmarks.measurements.parts import PARTS, Part
from benchmarks.measurements.peers import PEERS, find_versions
from benchmarks.measurements.results import NotComparable, Results
from benchmarks.peers.figures import Figure
from benchmarks.peers.peer_cluster import PeerNotInstalled
from benchmarks.peers.targets import at_least
from tests.harness.paths import ROOT

SETUP = {"Machine": "2 cores", "Version": "0.9.0"}


@pytest.mark.parametrize(("unit", "ratio"), [("/s", 2), ("ms", 0.5)])
def test_a_ratio_above_one_means_that_tremula_did_better(unit: str, ratio: float) -> None:
    """The ratio is the median of the rounds' ratios, and its target applies to it."""
    figure = Figure("put", unit, "etcd", None, at_least(1), [2, 8, 90], [1, 4, 3])
    assert (figure.ratio, figure.fails()) == (ratio, ratio < 1)


def test_a_peer_that_fails_has_no_ratio() -> None:
    """JSON has no infinity."""
    summary = Figure("wait", "s", "etcd", values=[1], peer_values=[math.inf]).summary()
    assert (summary["peer"], summary["peer_value"], summary["ratio"]) == ("etcd", None, None)


def test_finished_parts_survive_a_failure_and_an_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A later run finds them done, but only for the same sizes."""

    def run_benchmark(command: str, python: str, folder: Path) -> list[dict[str, Any]]:
        if command == "fails":
            raise runner.PartFailed(command)
        if command == "interrupted":
            raise KeyboardInterrupt
        return []

    parts = {name: Part(1, [], [name]) for name in ("fails", "works", "interrupted")}
    monkeypatch.setattr(runner, "PARTS", parts)
    monkeypatch.setattr(runner, "run_benchmark", run_benchmark)
    monkeypatch.setattr(runner, "fsync_ms", lambda folder: 0.1)
    options = argparse.Namespace(python=sys.executable, smoke_test=False)
    with pytest.raises(KeyboardInterrupt):
        runner.run_parts(Results(tmp_path / "results.json", SETUP), [*parts], options)
    later = Results(tmp_path / "results.json", SETUP)
    later.load()
    assert [name for name in parts if later.has(name, [name])] == ["works"]
    assert not later.has("works", ["works --rounds 1"])


def test_results_of_another_setup_are_refused(tmp_path: Path) -> None:
    """The error says what differs."""
    Results(tmp_path / "results.json", SETUP).save()
    with pytest.raises(NotComparable, match=r"(?s)--restart.*Machine: 2 cores; now 8 cores$"):
        Results(tmp_path / "results.json", SETUP | {"Machine": "8 cores"}).load()


def test_all_missing_peers_are_reported_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So is a version that would make the comparison unfair."""
    (tmp_path / "etcd").write_text("#!/bin/sh\necho etcd Version: 3.4.16\n")
    (tmp_path / "etcd").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(PeerNotInstalled) as raised:
        find_versions(["etcd", "NATS", "RQ"], "/nowhere/python")
    etcd, nats, rq = str(raised.value).splitlines()
    assert etcd.startswith("etcd is 3.4.16, which is older than 3.5: install it")
    assert nats.startswith("nats-server is not in PATH: install it")
    assert "`/nowhere/python -m pip install rq`" in rq


def test_parts_name_existing_benchmarks_and_peers() -> None:
    """A renamed benchmark would otherwise fail only in the middle of a run."""
    for part in PARTS.values():
        assert set(part.peers) <= PEERS.keys()
        for command in part.commands(is_smoke_test=False):
            module = ROOT / "benchmarks" / command.split()[0].replace("-", "_")
            assert module.with_suffix(".py").exists() or (module / "__main__.py").exists()
