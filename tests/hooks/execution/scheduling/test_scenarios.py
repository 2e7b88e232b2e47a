"""A change of the scheduling policy is a diff of scenarios/current.txt."""

from pathlib import Path

import pytest

from tests.hooks.execution.scheduling.scenarios.run import Scenario, format_results, run
from tests.hooks.execution.scheduling.scenarios.table import SCENARIOS

_, *_SECTIONS = (Path(__file__).parent / "scenarios/current.txt").read_text().strip().split("\n\n")
TRANSCRIPT = dict(section.split("\n", 1) for section in _SECTIONS)
UPDATE = "python -m tests.hooks.execution.scheduling.scenarios > .../scenarios/current.txt"


def _numbers(lines: str) -> list[float]:
    return [float(word.split("/")[0]) for line in lines.splitlines() for word in line.split()[1:]]


def test_the_transcript_has_every_scenario() -> None:
    """They are in the same order."""
    assert [*TRANSCRIPT] == [each.name for each in SCENARIOS]


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda each: each.name)
def test_a_scenario_ends_as_in_the_transcript(scenario: Scenario) -> None:
    """Changes elsewhere shift the simulator's random delays, so the figures may differ a little."""
    found = format_results(scenario, run(scenario))
    expected = pytest.approx(_numbers(TRANSCRIPT[scenario.name]), rel=0.15, abs=0.35)
    assert _numbers(found) == expected, f"\n{found}\nIf that is intended, run: {UPDATE}"
