"""Entries of a new version are written only once every member can apply them."""

import copy

import msgpack
import pytest

from cluster.core.machine import operations
from cluster.core.machine.operations import VERSION
from cluster.core.raft.consensus import MEMBERSHIP
from cluster.core.raft.entry_format import SERVED_MIN
from cluster.core.raft.messages import Message
from cluster.core.raft.versions import EntryVersions, Support
from tests.cluster.core.raft.ensemble import TIMING, Ensemble, Sent, hold


def written(nodes: Ensemble, value: str) -> int:
    """Propose a write and return the version of the resulting entry."""
    results = nodes.propose("a", value)
    nodes.until(lambda: bool(results))
    return _last_version(nodes, "a")


def _last_version(nodes: Ensemble, name: str) -> int:
    entry = nodes.core(name).log.last
    assert entry.command[0] == operations.REGULAR
    items = operations.unseal(entry.command[1:])
    assert items is not None
    return int(items[0])


def with_holds(holders: str) -> Ensemble:
    """Return three nodes with an old state, of which `holders` announce an outdated hold."""
    nodes = Ensemble("abc")

    def announce(sent: Sent) -> Message | None:
        is_held = sent.message["type"] == "release" and sent.source in holders
        return Support(VERSION, SERVED_MIN - 1).encode() if is_held else sent.message

    nodes.alter = announce
    for one, other in (("a", "b"), ("a", "c"), ("b", "c")):
        nodes.cut(one, other)
        nodes.join(one, other)
    return nodes


def test_a_majority_moves_an_old_state_to_a_served_version() -> None:
    """A member that is down has announced nothing."""
    nodes = with_holds("")
    nodes.crash("c")
    nodes.elect("a")
    assert nodes.core("a").versions.agreed < SERVED_MIN
    assert written(nodes, "x") == SERVED_MIN


def test_a_leader_steps_down_instead_of_ending_an_outdated_hold() -> None:
    """It writes nothing, and leaves the next term to a node that can write the held version."""
    nodes = with_holds("c")
    nodes.prefer_candidate("a")
    nodes.until(lambda: nodes.core("a").is_leader)
    nodes.propose("a", "x")
    nodes.until(lambda: nodes.core("c").ready_to_lead)
    assert nodes.core("a").outdated_holders() == ["c"]
    assert nodes.core("a").log.last.command[0] == operations.NO_OP


def test_a_hold_has_no_effect_once_the_state_is_past_it() -> None:
    """Operators may leave it in their files."""
    versions = EntryVersions(SERVED_MIN - 1)
    assert versions.outdated_holders("a", ["a", "down"]) == ["a"]
    versions.agreed = SERVED_MIN
    assert versions.outdated_holders("a", ["a", "down"]) == []


def test_a_change_of_members_names_the_version_that_all_know() -> None:
    """Only the first entry of a term has version 1."""
    nodes = with_holds("")
    nodes.elect("a")
    assert nodes.change("a", "removed", "c") == []
    command = nodes.core("a").log.last.command
    assert (command[:1], msgpack.unpackb(command[1:])[0]) == (MEMBERSHIP, VERSION)


def test_a_later_leader_knows_the_version_from_its_state() -> None:
    """A new leader uses the agreed version from its state, even if it has not met every member."""
    versions = EntryVersions()
    assert versions.newest(["b", "c"]) == SERVED_MIN
    versions.agreed = VERSION
    assert versions.newest(["b", "c"]) == VERSION


def test_a_leader_applies_its_log_before_it_writes_an_older_version() -> None:
    """Its state has lost every entry, and a member that is down has announced no version."""
    nodes = with_holds("")
    nodes.elect("a")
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
    assert versions.newest(["b"]) == SERVED_MIN


def test_any_member_can_hold_the_next_version_until_it_is_confirmed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A hold survives the wire, and a confirmation never overrides what a member supports."""
    monkeypatch.setattr("cluster.core.raft.versions.VERSION", following := VERSION + 1)
    holding, leader = EntryVersions(VERSION), EntryVersions()
    leader.agreed = holding.agreed = VERSION
    leader.record("b", Support.decode(holding.own.encode()))
    leader.record("older", Support(VERSION))
    assert holding.newest([]) == leader.newest(["b"]) == VERSION
    leader.is_confirming = True
    assert leader.newest(["b"]) == following
    assert leader.newest(["b", "down"]) == leader.newest(["b", "older"]) == VERSION
    holding.agreed = following
    assert (holding.newest([]), holding.active_hold) == (following, None)
