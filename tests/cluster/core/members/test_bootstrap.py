"""Tests for bootstrap: all initial members agree on one cluster, and none forms a second one."""

from cluster.core.members.bootstrap import Bootstrap, ClusterIdentity
from cluster.core.raft.peers import Hello

PEERS = {name: f"{name}:1" for name in "abc"}


def hello(name: str, uid: str | None = None, belongs: ClusterIdentity | None = None) -> Hello:
    cluster_id, founders = (None, []) if belongs is None else belongs
    return Hello(name, uid or f"uid-{name}", f"{name}:1", cluster_id, founders, [], 0)


def connected(name: str) -> str:
    return f"uid-{name}"


def bootstrap_after_meeting(
    name: str, *met: Hello, peers: dict[str, str] | None = None
) -> Bootstrap:
    bootstrap = Bootstrap(name, f"uid-{name}", f"{name}:1", PEERS if peers is None else peers)
    for other in met:
        bootstrap.record_handshake(other)
    return bootstrap


def formed(peers: dict[str, str] | None = None) -> ClusterIdentity:
    identity = bootstrap_after_meeting("a", hello("b"), hello("c"), peers=peers).decide(
        False, connected
    )
    assert identity is not None
    return identity


def test_initial_members_agree_on_the_cluster_identity() -> None:
    """Initial members compute the same cluster identity, whatever order they meet in."""
    identity = formed()
    assert bootstrap_after_meeting("b", hello("c"), hello("a")).decide(False, connected) == identity
    assert bootstrap_after_meeting("c", hello("b"), hello("a")).decide(False, connected) == identity
    assert identity.founders == [[name, f"uid-{name}", f"{name}:1", "voter"] for name in "abc"]


def test_bootstrap_waits_for_all_peers() -> None:
    """Bootstrap waits for all peers, not a majority, as a missing one may already have a
    cluster."""
    waiting = bootstrap_after_meeting("a", hello("c"))
    assert waiting.missing == ["b"]
    assert waiting.decide(False, connected) is None
    waiting.record_handshake(hello("z"))
    assert waiting.decide(False, connected) is None
    waiting.record_handshake(hello("b"))
    assert waiting.missing == []
    assert waiting.decide(False, connected) is not None


def test_single_node_forms_its_own_cluster() -> None:
    """A node whose peer list is empty or names only itself forms a single-node cluster."""
    for peers in ({}, {"a": "a:1"}):
        identity = bootstrap_after_meeting("a", peers=peers).decide(False, connected)
        assert identity is not None
        assert identity.founders == [["a", "uid-a", "a:1", "voter"]]


def test_wiped_directory_changes_the_cluster_id() -> None:
    """The cluster id depends on names and uids, so wiped nodes never recreate the old cluster."""
    again = bootstrap_after_meeting("a", hello("b"), hello("c", "wiped")).decide(
        False, {"b": "uid-b", "c": "wiped"}.get
    )
    assert again is not None
    assert again.cluster_id != formed().cluster_id


def test_node_adopts_the_existing_cluster_of_a_peer() -> None:
    """A node adopts a peer's existing cluster without waiting for the others, even after a wipe."""
    identity = formed()
    late = bootstrap_after_meeting("c", hello("b", belongs=identity))
    assert late.decide(False, connected) == identity
    wiped = Bootstrap("c", "wiped", "c:1", PEERS)
    wiped.record_handshake(hello("a"))
    wiped.record_handshake(hello("b", belongs=identity))
    assert wiped.decide(False, connected) == identity


def test_joining_node_never_forms_a_cluster() -> None:
    """A joining node never forms a cluster, so a fully wiped cluster waits for an operator."""
    joining = bootstrap_after_meeting("a", hello("b"), hello("c"))
    assert joining.decide(True, connected) is None
    joining.record_handshake(hello("b", belongs=formed()))
    assert joining.decide(True, connected) == formed()


def test_nodes_outside_the_peer_list_are_ignored() -> None:
    """A node with a peer list ignores the cluster identity of nodes that are not on it."""
    other = ClusterIdentity("other", [["z", "uid-z", "z:1", "voter"]])
    bootstrap = bootstrap_after_meeting("a", hello("z", belongs=other))
    assert bootstrap.decide(False, connected) is None
    bootstrap.record_handshake(hello("b"))
    bootstrap.record_handshake(hello("c"))
    assert bootstrap.decide(False, connected) == formed()
    assert (
        bootstrap_after_meeting("d", hello("z", belongs=other), peers={}).decide(True, connected)
        == other
    )


def test_a_peer_that_has_left_does_not_count_as_an_initial_member() -> None:
    """It may be restoring a backup, and the other two would be a second cluster."""
    bootstrap = bootstrap_after_meeting("b", hello("a"), hello("c"))
    assert bootstrap.decide(False, {"c": "uid-c"}.get) is None


def test_a_later_member_that_expects_this_node_is_trusted() -> None:
    """The initial members may all be replaced at once, while later ones carry the cluster on."""
    identity = formed()
    later = hello("d", belongs=identity)._replace(members=identity.founders)
    empty = bootstrap_after_meeting("a", later, hello("b"), hello("c"))
    assert empty.decide(False, connected) == identity
