"""Bugs planted into the shortcuts of the write path (ADR 0062) that the simulator cannot observe.

It checks no delay below a heartbeat, and does not preallocate files. A directed test catches each.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.core.raft.leader import Replicator
from cluster.core.raft.sqlite_log import SqliteLog
from tests.cluster.core.raft import test_deferral
from tests.cluster.core.raft.log import test_wal_tail
from tests.simulation.mutants.mutant import Plant, edit

DEFERRAL_MUTANTS = [
    (
        edit("a_busy_follower_counts_as_idle", Replicator._defer_peers,
             "if not peer.is_idle:", "if False:"),
        test_deferral.test_only_an_idle_follower_is_deferred_for_longer,
    ),
    (
        edit("uncommitted_entries_extend_a_deferral", Replicator._record_append,
             " and self.commit_index + 1 == self.log.last.index", ""),
        test_deferral.test_entries_that_do_not_commit_do_not_extend_a_deferral,
    ),
    (
        edit("an_idle_follower_misses_the_last_commit", Replicator._announce_commit,
             " or self._deferred_until == inf", ""),
        test_deferral.test_idle_followers_apply_the_end_of_a_stream_without_a_heartbeat,
    ),
]  # fmt: skip


@pytest.mark.parametrize(("plant", "test"), DEFERRAL_MUTANTS)
def test_a_bug_in_the_deferral_of_idle_followers_is_caught(
    plant: Plant, test: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test of the broken rule fails."""
    plant(monkeypatch)
    with pytest.raises(AssertionError):
        test()


def test_preallocation_that_overwrites_the_log_is_caught(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The zeros must follow the transactions that the file already has."""
    edit("zeros_overwrite_the_log", SqliteLog.preallocate, '"ab"', '"r+b"')(monkeypatch)
    with pytest.raises(AssertionError):
        test_wal_tail.test_a_preallocated_file_is_recovered_and_checked(tmp_path)
