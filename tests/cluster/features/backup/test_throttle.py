"""A backup rests only while the node applies writes."""

import itertools

import pytest

from cluster.core.storage import throttle
from cluster.core.storage.throttle import REST_FACTOR, Stopped, Throttle


@pytest.mark.parametrize(("entries_per_step", "running"), [(0, 1), (10, 1), (10, 2)])
def test_backups_share_a_fixed_part_of_the_time_under_load(
    monkeypatch: pytest.MonkeyPatch, entries_per_step: int, running: int
) -> None:
    """On an idle node a backup does not rest."""
    step_s, rests = 0.01, []
    monkeypatch.setattr(throttle.time, "monotonic", itertools.count(step=step_s).__next__)
    paced = Throttle(itertools.count(step=entries_per_step).__next__, lambda: running)
    monkeypatch.setattr(paced._stopped, "wait", rests.append)
    for _ in range(10):
        paced.begin_step()
        paced.rest()
    monkeypatch.undo()
    share = running * 10 * step_s / (10 * step_s + sum(rests))
    assert share == pytest.approx(1 / (REST_FACTOR + 1) if entries_per_step else 1)
    paced.stop()
    with pytest.raises(Stopped):
        paced.begin_step()
