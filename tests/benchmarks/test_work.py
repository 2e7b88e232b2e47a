"""Tests of the benchmark that counts work."""

import pytest

from benchmarks.work import report, simulated
from benchmarks.work.__main__ import main


def test_counts_repeat_and_leave_out_the_simulator(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator reads the log through the nodes, which must not count as their work."""
    monkeypatch.setattr(simulated, "BATCH", 4)
    workload = simulated.WORKLOADS["put"]._replace(rounds=1)
    first = simulated.count(workload, seed=0)
    second = simulated.count(workload, seed=0)
    for measure, counts in first.items():
        assert counts
        assert sum(second[measure].values()) == pytest.approx(sum(counts.values()), rel=0.02)
    assert not [name for name in first["calls"] if "simulation" in name or "read_events" in name]

    ours = {"put": first}
    lines = [*report.table("72d1a3fe", {}, ours), *report.breakdown("", {}, ours, "function")]
    assert lines[1].split()[:3] == ["put", "instructions", "absent"]
    assert max(map(len, lines)) <= 80


def test_unknown_commit_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    """The error names the revision."""
    with pytest.raises(SystemExit):
        main(["no-such-branch"])
    assert 'has no commit "no-such-branch"' in capsys.readouterr().err
