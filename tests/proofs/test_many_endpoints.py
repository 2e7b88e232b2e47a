"""The proof and the benchmark for many endpoints, at a small size."""

from pathlib import Path

import pytest
from rich.console import Console

from benchmarks.endpoints.__main__ import NONE, measure, report
from benchmarks.endpoints.scenarios import SCENARIOS, Row
from benchmarks.endpoints.site import Population
from proofs.reporting.bars import Bars
from proofs.webhooks import Event, Options, check, check_redeliveries, prove


@pytest.mark.slow
@pytest.mark.costly
async def test_events_arrive_in_order_although_the_leader_is_killed(tmp_path: Path) -> None:
    """A burst outlasts an outage. Then the leader dies while events are on their way."""
    options = Options(burst=3_000, downtime_s=2.0, endpoints=60, kills=1)
    outcome = await prove(tmp_path, options, Bars(Console(), None))
    assert outcome.passed, outcome.checks


def test_the_proof_detects_delivery_errors() -> None:
    """A duplicate is allowed. A lost, misdirected or overtaken event is not."""
    first, second = events = [Event(1, "a", 0), Event(1, "a", 1)]

    def failed(*arrivals: Event) -> list[str]:
        return [found.name for found in check(events, arrivals) if not found.passed]

    assert failed(first, second, first, second) == []
    assert failed(second) == ["each event arrived"]
    assert failed(first, second, Event(2, "a", 1)) == ["only at its endpoint"]
    assert failed(second, first) == ["each key in order"]


def test_the_proof_detects_a_needless_redelivery() -> None:
    """Without a kill, each error response explains one more arrival."""
    event = Event(1, "a", 0)
    assert check_redeliveries([event, event], {event: 1}).passed
    assert not check_redeliveries([event, event], {}).passed


def test_the_benchmark_marks_missed_targets(capsys: pytest.CaptureFixture[str]) -> None:
    """A figure at its target passes."""
    row = Row("fan-out, s", 3)
    assert report({NONE: {}, Population(100): {row: 3}, Population(1_000): {row: 3.5}}) == 1
    assert capsys.readouterr().out.splitlines()[2].split()[2:] == ["3.00", "3.50!", "3"]


@pytest.mark.full
async def test_every_scenario_of_the_benchmark_runs(tmp_path: Path) -> None:
    """The figures depend on the machine, and are not checked."""
    populations = [Population(webhooks=20), Population(handlers=5), Population(groups=5)]
    table = await measure(tmp_path, populations, [*SCENARIOS])
    assert all(table.values())
