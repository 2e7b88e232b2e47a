"""Every row of the request table, with wrong types, deep nesting and extreme sizes."""

from pathlib import Path

import pytest

from tests.fuzz.session import CALLERS, Report, open_session, run
from tremula.protocol import ERROR


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.parametrize("seed", [0, 1], ids=["without veto rules", "with veto rules"])
async def test_no_request_crashes_a_node_or_changes_it_when_refused(
    tmp_path: Path, seed: int
) -> None:
    """No request may hit a bug, time out, or have megabytes of its input echoed in the error."""
    report = Report()
    await run(tmp_path, seed, 5, 0.1, report)
    assert report.problems == []
    assert report.refused > 500
    assert report.accepted > 50, "the examples reach the code behind the checks"


@pytest.mark.slow
async def test_the_examples_are_well_formed(tmp_path: Path) -> None:
    """Otherwise the fuzzer would never get past the first check of a request."""
    async with open_session(tmp_path) as session:
        refused = {}
        for name, args in (await session.fill(has_rules=True)).items():
            status, result = await session.send(CALLERS[0], name, args)
            if status == ERROR and "malformed" in result[2]:
                refused[name] = result[2]
    assert refused == {}
