"""Tests for choosing which node a name refers to when it is added as a member."""

from cluster.core.members.known_peers import NAMES_MAX, REFUSED_TTL_S, KnownPeers
from cluster.core.raft.peers import Hello


def hello(name: str, uid: str) -> Hello:
    return Hello(name, uid, "127.0.0.1:1", None, [], [], 0)


def test_connected_peer_is_the_candidate() -> None:
    """A known peer is a candidate only while it has a session."""
    known = KnownPeers()
    known.record_handshake(hello("d", "1"))
    assert known.candidate("d", "1", 0.0) == hello("d", "1")
    assert known.candidate("d", None, 0.0) is None
    assert known.candidate("e", None, 0.0) is None


def test_a_wiped_directory_is_not_added_under_its_old_uid() -> None:
    """After a wipe, the recently refused new uid is the candidate instead of the old one."""
    known = KnownPeers()
    known.record_handshake(hello("c", "old"))
    known.record_refusal(hello("c", "new"), 10.0)
    assert known.candidate("c", None, 11.0) == hello("c", "new")
    assert known.candidate("c", None, 10.0 + REFUSED_TTL_S + 1) is None


def test_no_candidate_while_two_uids_conflict() -> None:
    """If a power failure leaves a dead session of the old uid open while a new uid is refused,
    neither is the candidate until the new one has a session."""
    known = KnownPeers()
    known.record_handshake(hello("c", "old"))
    known.record_refusal(hello("c", "new"), 10.0)
    assert known.candidate("c", "old", 11.0) is None
    known.record_handshake(hello("c", "new"))
    assert known.candidate("c", "new", 11.5) == hello("c", "new")
    known.record_handshake(hello("c", "old"))
    assert known.candidate("c", "old", 10.0 + REFUSED_TTL_S + 1) == hello("c", "old")


def test_names_are_bounded() -> None:
    """Peers with ever new names only evict the oldest entries."""
    known = KnownPeers()
    for number in range(NAMES_MAX + 1):
        known.record_handshake(hello(f"n{number}", "u"))
    assert len(list(known.handshakes())) == NAMES_MAX
    assert known.candidate("n0", "u", 0.0) is None
