"""Entries of a new version are written only once every member can apply them."""

import copy

import msgpack

from cluster.core.machine import operations
from cluster.core.machine.operations import VERSION, VERSION_MIN
from cluster.core.raft.consensus import HEADER_VERSION, MEMBERSHIP
from cluster.core.raft.messages import Message
from cluster.core.raft.versions import EntryVersions, Support
from tests.cluster.core.raft.ensemble import TIMING, Ensemble, Sent, hold


class Mixed(Ensemble):
    """An ensemble in which the nodes named in `old` are of the first release."""

    old = ""


def written(nodes: Ensemble, value: str) -> int:
    """Propose a write and return the version of the resulting entry."""
    nodes.propose("a", value)
    nodes.settle()
    return _last_version(nodes, "a")


def _last_version(nodes: Ensemble, name: str) -> int:
    entry = nodes.core(name).log.last
    assert entry.command[0] == operations.REGULAR
    items = operations.unseal(entry.command[1:])
    assert items is not None
    return int(items[0])


def mixed(old: str) -> Mixed:
    """Return three nodes led by `a`, where those in `old` report an older release."""
    nodes = Mixed("abc")

    def older(sent: Sent) -> Message | None:
        is_old = sent.message["type"] == "release" and sent.source in nodes.old
        return {**sent.message, "entry_version": VERSION_MIN} if is_old else sent.message

    nodes.old = old
    nodes.alter = older
    for one, other in (("a", "b"), ("a", "c"), ("b", "c")):
        nodes.cut(one, other)
        nodes.join(one, other)
    nodes.elect("a")
    return nodes


def test_one_member_of_an_older_release_holds_the_version_back() -> None:
    """The entry version stays old until the last old member upgrades, and never drops again."""
    nodes = mixed("c")
    assert written(nodes, "x") == VERSION_MIN
    nodes.old = ""
    nodes.cut("a", "c")
    assert written(nodes, "y") == VERSION_MIN
    nodes.join("a", "c")
    nodes.settle()
    assert written(nodes, "z") == VERSION
    nodes.cut("a", "c")
    assert written(nodes, "w") == VERSION


def test_a_change_of_members_names_the_version_that_all_know() -> None:
    """A membership entry has the newest version that all remaining members support.

    Newer versions delete a removed node's state, while the first release keeps it.
    """
    for old, version in (("", VERSION), ("b", HEADER_VERSION)):
        nodes = mixed(old)
        assert nodes.change("a", "removed", "c") == []
        command = nodes.core("a").log.last.command
        assert (command[:1], msgpack.unpackb(command[1:])[0]) == (MEMBERSHIP, version)


def test_a_later_leader_knows_the_version_from_its_state() -> None:
    """A new leader uses the agreed version from its state, even if it has not met every member."""
    versions = EntryVersions()
    assert versions.newest(["b", "c"]) == VERSION_MIN
    versions.agreed = VERSION
    assert versions.newest(["b", "c"]) == VERSION


def test_a_leader_applies_its_log_before_it_writes_an_older_version() -> None:
    """Its state has lost every entry, and a member that is down has announced no version."""
    nodes = mixed("")
    empty = copy.deepcopy(nodes.states["b"].rows)
    assert written(nodes, "x") == VERSION
    nodes.advance(TIMING.heartbeat)
    nodes.crash("a")
    nodes.crash("b")
    nodes.states["b"].rows = empty
    nodes.start("b")
    nodes.join("b", "c")
    nodes.alter = hold(nodes, "append_entries")
    nodes.prefer_candidate("b")
    nodes.until(lambda: nodes.core("b").is_leader)
    results = nodes.propose("b", "y")
    nodes.alter = lambda sent: sent.message
    nodes.held.clear()
    nodes.until(lambda: bool(results))
    assert _last_version(nodes, "b") == VERSION


def test_a_node_alone_writes_the_newest_version() -> None:
    """A node without peers writes the newest entry version."""
    assert EntryVersions().newest([]) == VERSION


def test_a_newer_peer_does_not_raise_the_version_above_ours() -> None:
    """A peer from a newer release does not raise the version above our own."""
    versions = EntryVersions()
    versions.record("b", Support(VERSION + 5))
    assert versions.newest(["b"]) == VERSION
    versions.forget("b")
    assert versions.newest(["b"]) == VERSION_MIN


def test_any_member_can_hold_the_version_until_it_is_confirmed() -> None:
    """A hold survives the wire, and a confirmation never overrides what a member supports."""
    holding, leader = EntryVersions(VERSION - 1), EntryVersions()
    leader.record("b", Support.decode(holding.own.encode()))
    assert holding.newest([]) == leader.newest(["b"]) == VERSION - 1
    leader.is_confirming = True
    assert leader.newest(["b"]) == VERSION
    assert leader.newest(["b", "down"]) == VERSION_MIN
    holding.agreed = VERSION
    assert (holding.newest([]), holding.active_hold) == (VERSION, None)
