"""The leader's `ReplicationProgress` for one follower: probing, the in-flight window and commit
notices."""

from cluster.core.raft.replication import WINDOW_BYTES, ReplicationProgress


def matched(match: int) -> ReplicationProgress:
    """Return the progress of a peer that has acknowledged everything up to `match`."""
    progress = ReplicationProgress(match + 1, True)
    progress.acknowledged(match)
    return progress


def test_a_new_peer_gets_one_probe_at_a_time() -> None:
    """A new peer gets one probe at a time until the first success, because its log may differ."""
    progress = ReplicationProgress(10, True)
    assert progress.can_send(9)
    progress.sent_probe = True
    assert not progress.can_send(99)
    progress.acknowledged(9)
    assert progress.can_send(10)
    assert not progress.can_send(9)


def test_a_disconnected_or_snapshotting_peer_gets_no_entries() -> None:
    """No entries are sent to a peer that is disconnected or is receiving a snapshot."""
    progress = matched(5)
    progress.connected = False
    assert not progress.can_send(9)
    progress.connected, progress.snapshotting = True, True
    assert not progress.can_send(9)


def test_the_window_bounds_what_is_in_flight() -> None:
    """The window closes at WINDOW_BYTES and reopens as whole messages are acknowledged."""
    progress = matched(5)
    progress.sent(7, WINDOW_BYTES - 1)
    progress.sent(8, 1)
    assert not progress.can_send(9)
    progress.acknowledged(6)
    assert not progress.can_send(9)
    progress.acknowledged(7)
    assert progress.in_flight_bytes == 1
    assert progress.can_send(9)


def test_a_stale_acknowledgement_is_ignored() -> None:
    """A stale acknowledgement lowers neither `match` nor `next` (defect B)."""
    progress = matched(5)
    progress.sent(9, 100)
    progress.acknowledged(8)
    progress.acknowledged(6)
    assert (progress.match, progress.next) == (8, 10)


def test_a_restart_is_a_new_flight() -> None:
    """A restart probes from above `match` with a new flight number, which marks old replies."""
    progress = matched(5)
    progress.sent(9, 100)
    progress.sent_commit = 5
    progress.restart(2)
    assert (progress.flight, progress.next, progress.probing) == (1, 6, True)
    assert (progress.in_flight_bytes, progress.sent_commit) == (0, 0)
    assert progress.can_send(5)
