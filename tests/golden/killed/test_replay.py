"""Today's state machine applies the logs of killed clusters as the release that wrote them did."""

from contextlib import closing
from pathlib import Path

import pytest

from cluster.core.machine import state
from cluster.core.machine.machine import Machine
from cluster.core.raft.entry_format import VERSION, VERSION_MIN
from cluster.core.raft.sqlite_log import SqliteLog
from cluster.core.storage.contents import hash_slice
from cluster.core.storage.datadir import LOG, STATE
from pubsub import log
from tests.golden.killed.archive import ARCHIVES, missing_property, positions, unpack
from tests.golden.killed.checks import as_seen


def replay(version: int, folder: Path) -> None:
    """Apply the leader's log to the state of the node that was killed first."""
    record = unpack(version, folder)
    first_killed, _, leader = positions(folder)
    leader_folder = folder / f"data-{leader.name}"
    with (
        closing(state.open_state(folder / f"data-{first_killed.name}" / STATE)) as replayed,
        closing(state.open_state(leader_folder / STATE)) as released,
        closing(SqliteLog.open(leader_folder / LOG)) as entries,
    ):
        machine = Machine(replayed)

        def apply_up_to(last_index: int) -> None:
            for index in range(machine.applied_index + 1, last_index + 1):
                entry = entries.get(index)
                machine.apply(index, entry.term, entry.command)
            machine.commit()

        apply_up_to(leader.applied_index)
        digest, rows = state.load(replayed).digest, hash_slice(replayed, [])
        apply_up_to(leader.last_index)
        events = log.read(replayed, 1, len(record.events), 2**30)
        assert [as_seen(event) for event in events] == record.events, "other revisions"
        assert digest == state.load(released).digest, "another digest"
        assert rows == hash_slice(released, []), "other rows"


def test_every_format_has_a_killed_cluster() -> None:
    """make.py creates the archive of a new format."""
    assert sorted(ARCHIVES) == list(range(VERSION_MIN, VERSION + 1))


@pytest.mark.slow
@pytest.mark.parametrize("version", sorted(ARCHIVES))
def test_an_old_log_gives_the_same_state(version: int, tmp_path: Path) -> None:
    """The logs have unequal tails, and each has acknowledged entries that were not applied."""
    unpack(version, tmp_path / "untouched")
    assert missing_property(tmp_path / "untouched", version) is None
    replay(version, tmp_path / "replayed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "constant", "difference"),
    [
        (7, "cluster.core.machine.apply_context.AUDITED_SINCE", "other revisions"),
        (9, "pubsub.jobs.submitting.EARLIER_KEYS_SINCE", "other revisions"),
        (12, "pubsub.group_state.debounce_order.SINCE", "another digest"),
        (14, "pubsub.group_state.contention.SINCE", "other rows"),
    ],
)
def test_the_loss_of_an_old_branch_is_noticed(
    version: int, constant: str, difference: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a guard's version at 0, old entries are applied under today's rule."""
    monkeypatch.setattr(constant, 0)
    with pytest.raises(AssertionError, match=difference):
        replay(version, tmp_path)
