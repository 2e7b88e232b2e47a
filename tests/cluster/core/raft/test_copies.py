"""A node that starts from a copy of its data directory, which may be out of date."""

from collections.abc import Callable
from copy import deepcopy

import pytest

from cluster.core.raft.log import ForgottenEntries
from cluster.core.raft.messages import Message
from tests.cluster.core.raft.ensemble import Ensemble, Sent, ensemble_with_leader


def take_copy(nodes: Ensemble, name: str) -> Callable[[], None]:
    """Return a function that restarts the node, unconnected, from its directory as it is now."""
    saved = deepcopy((nodes.durable_logs[name], nodes.states[name]))

    def put_back() -> None:
        nodes.crash(name)
        nodes.durable_logs[name], nodes.states[name] = saved
        nodes.start(name, is_copy=True)

    return put_back


def move(nodes: Ensemble, names: str) -> None:
    for name in names:
        take_copy(nodes, name)()


def write(nodes: Ensemble, leader: str, key: str) -> None:
    results = nodes.propose(leader, key)
    nodes.until(lambda: bool(results))
    assert not isinstance(results[0], Exception)


def leaders(nodes: Ensemble) -> list[str]:
    return [name for name in nodes.drivers if nodes.core(name).is_leader]


def until_confirmed(nodes: Ensemble) -> None:
    nodes.until(lambda: all(nodes.core(name).copy is None for name in nodes.drivers))


@pytest.mark.parametrize("eager", "bc")
def test_an_old_copy_and_a_lagging_node_elect_nobody(eager: str) -> None:
    """Only a has the write. When it returns, the copy catches up and votes again."""
    nodes = ensemble_with_leader()
    put_back = take_copy(nodes, "b")
    nodes.isolate("c")
    write(nodes, "a", "key")
    nodes.crash("a")
    put_back()
    nodes.join("b", "c")
    nodes.prefer_candidate(eager)
    nodes.pass_time(3)
    assert leaders(nodes) == []
    nodes.start("a")
    for other in "bc":
        nodes.join("a", other)
    until_confirmed(nodes)
    assert nodes.core("b").log.last == nodes.core("a").log.last
    nodes.crash("a")
    nodes.until(lambda: bool(leaders(nodes)))
    write(nodes, "b", "more")
    assert "key" in nodes.values("b")


def test_a_copy_does_not_help_a_deposed_leader() -> None:
    """b has forgotten the term in which it committed a write with c."""
    nodes = ensemble_with_leader()
    put_back = take_copy(nodes, "b")
    nodes.isolate("a")
    paused = nodes.drivers.pop("a")
    nodes.elect("c")
    write(nodes, "c", "key")
    put_back()
    nodes.drivers["a"] = paused
    paused.core.compensate_stall(nodes.now, 5.0)
    nodes.join("a", "b")
    assert nodes.core("a").is_leader
    results, reads = nodes.propose("a", "other"), nodes.read("a")
    nodes.pass_time(8)
    assert [isinstance(each, Exception) for each in results + reads] == [True, True]
    assert nodes.core("b").copy is not None


@pytest.mark.parametrize("name", "cd")
def test_a_moved_node_is_confirmed_without_an_election(name: str) -> None:
    """That holds for a voter and for a learner."""
    nodes = ensemble_with_leader(learners="d")
    term = nodes.core("a").term
    move(nodes, name)
    write(nodes, "a", "key")
    nodes.join("a", name)
    until_confirmed(nodes)
    assert nodes.core(name).log.last == nodes.core("a").log.last
    assert nodes.core("a").term == term


@pytest.mark.parametrize(
    ("voters", "moved"), [("a", "a"), ("ab", "b"), ("abc", "abc"), ("abcde", "abc")]
)
def test_all_voters_together_elect_a_leader(voters: str, moved: str) -> None:
    """No majority is left without the copies."""
    nodes = ensemble_with_leader(voters)
    write(nodes, "a", "key")
    pairs = [(one, other) for one in voters for other in voters if one < other]
    move(nodes, moved)
    for one, other in pairs:
        if one in moved or other in moved:
            nodes.join(one, other)
    until_confirmed(nodes)
    write(nodes, leaders(nodes)[0], "more")
    nodes.until(lambda: all({"key", "more"} <= set(nodes.values(name)) for name in voters))


def test_a_unanimous_election_needs_the_last_vote() -> None:
    """The pre-vote is not binding, so it is not enough that all voters granted that."""
    nodes = ensemble_with_leader()
    move(nodes, "abc")

    def lose_a_vote(sent: Sent) -> Message | None:
        is_lost = sent.message["type"] == "response_vote" and "c" in (sent.source, sent.target)
        return None if is_lost else sent.message

    nodes.alter = lose_a_vote
    for one, other in ("ab", "ac", "bc"):
        nodes.join(one, other)
    nodes.pass_time(3)
    assert nodes.sent("b", "response_vote")
    assert nodes.sent("a", "append_entries") == []


def test_a_confirmed_copy_casts_no_vote_in_its_leaders_term() -> None:
    """It may have forgotten one."""
    nodes = Ensemble()
    put_back = take_copy(nodes, "b")
    nodes.isolate("b")
    nodes.elect("a")
    put_back()
    nodes.join("a", "b")
    until_confirmed(nodes)
    assert nodes.durable_logs["b"].voted_for == "a"


def test_a_copy_never_applies_an_entry_that_was_overwritten() -> None:
    """Its log is as long as the leader remembers, but has other entries."""
    nodes = ensemble_with_leader()
    nodes.isolate("a")
    for key in ("orphan", "another"):
        nodes.propose("a", key)
    put_back = take_copy(nodes, "a")
    nodes.elect("b")
    nodes.join("a", "b")
    nodes.pass_time(0.2)
    put_back()
    nodes.join("a", "b")
    with pytest.raises(ForgottenEntries) as raised:  # noqa: PT012
        for _ in range(100):
            nodes.now += 0.01
            nodes.step("b")
            nodes.deliver(4)
    assert raised.value.acknowledged > nodes.core("a").log.last.index
    assert "orphan" not in nodes.values("a")
