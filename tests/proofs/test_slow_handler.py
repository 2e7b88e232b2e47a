"""A slow handler on three real nodes. `proofs/slow_handler.py` describes the scenario."""

from __future__ import annotations

from pathlib import Path

import pytest

from proofs.slow_handler import prove
from tests.system_events.ordering import in_order

SECONDS = 8.0
SLOWER_MAX = 3  # a generous factor: other load affects the rate more than the handler does


@pytest.mark.slow
async def test_a_slow_handler_lags_without_slowing_writes(tmp_path: Path) -> None:
    """The write rate stays the same, the reported lag grows and is worked off, and every event is
    handled once, in order per key."""
    found = await prove(tmp_path, SECONDS)
    assert found.during_per_s * SLOWER_MAX > found.before_per_s
    lags = found.lags
    assert lags == sorted(lags)
    assert lags[-1] > len(found.published) * 3 // 4
    revisions = [revision for revision, _ in found.handled]
    assert sorted(revisions) == sorted(found.published)
    assert dict(found.handled) == found.published
    assert in_order(revisions, found.published)
