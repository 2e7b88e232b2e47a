"""Tests for `leader_elected` during overlapping elections, with the real Raft core and machine."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.core.machine import state
from cluster.core.machine.machine import Machine
from pubsub import log
from tests.cluster.core.raft.ensemble import Ensemble
from tests.harness.entries import Driver
from tremula.events.event import Event
from tremula.events.publisher import payload

TOPIC = "hooks.cluster.leader_elected"
FIRST_INDEX = 2  # entry 1 of every log is a no-op


def committed(nodes: Ensemble, name: str) -> list[tuple[int, int, bytes]]:
    """Return the index, term and command of each entry that the node knows to be committed."""
    core = nodes.core(name)
    entries = []
    for index in range(FIRST_INDEX, core.commit_index + 1):
        entry = core.log.get(index)
        assert entry is not None
        entries.append((index, entry.term, entry.command))
    return entries


def elections(entries: list[tuple[int, int, bytes]]) -> list[Event]:
    """Apply the entries to a new machine and return its `leader_elected` events."""
    machine = Machine(state.open_state(":memory:"))
    for entry in entries:
        machine.apply(*entry)
    machine.commit()
    found = log.read(machine.connection, 1, 100_000, 1 << 30)
    assert isinstance(found, list)
    return [event for event in found if event.topic == TOPIC]


def disturb(nodes: Ensemble, random: Random) -> None:
    """Isolate or reconnect a node, make one campaign next or propose a write, then advance time."""
    name, other = random.choice(nodes.names), random.choice(nodes.names)
    action = random.randrange(4)
    if action == 0:
        nodes.isolate(name)
    elif action == 1 and name != other:
        if (name, other) not in nodes._links:
            nodes.join(name, other)
    elif action == 2:
        nodes._make_eager(name)
    else:
        nodes.propose(name, "k", str(random.random()))
    # Deliver so few messages before the next disturbance that elections overlap.
    nodes.now += random.choice([0.01, 0.1, 0.6])
    for node in nodes.names:
        nodes.step(node)
        nodes.deliver(random.randrange(4))


@pytest.mark.parametrize("seed", range(12))
def test_each_term_with_a_committed_entry_has_one_election(seed: int) -> None:
    """All nodes emit one `leader_elected` at the first committed entry of each term, whichever
    leader committed it, and none for other terms."""
    random = Random(seed)
    nodes = Ensemble("abc")
    for _ in range(150):
        disturb(nodes, random)
    for name, other in (("a", "b"), ("a", "c"), ("b", "c")):
        if (name, other) not in nodes._links:
            nodes.join(name, other)
    nodes.until(lambda: any(nodes.core(name).ready_to_lead for name in "abc"))
    nodes.until(lambda: len({nodes.core(name).commit_index for name in "abc"}) == 1)

    leaders: dict[int, str] = {}
    for sent in nodes.traffic:
        if sent.message["type"] == "append_entries":
            assert leaders.setdefault(sent.message["term"], sent.source) == sent.source
    entries = committed(nodes, "a")
    events = elections(entries)
    first_indexes = {term: index for index, term, _ in reversed(entries)}
    assert len(first_indexes) > 2, "this seed shows nothing: there were no elections"
    assert [(event.data[2], event.log_index) for event in events] == list(first_indexes.items())[
        ::-1
    ]
    previous_leader = None
    for event in events:
        fields = payload(event)
        assert fields["new_leader"] == leaders[fields["term"]]
        assert fields["previous_leader"] == previous_leader
        previous_leader = fields["new_leader"]
    for name in "bc":
        assert elections(committed(nodes, name)) == events


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 2), st.sampled_from("abc")), max_size=20))
def test_duplicate_no_op_does_not_repeat_the_election_event(steps: list[tuple[int, str]]) -> None:
    """A term emits one `leader_elected` even if its first entry appears in the log twice."""
    driver = Driver()
    driver.term = 1
    expected: list[tuple[int, str]] = []
    for step, leader in steps:
        driver.term += step
        if not expected or expected[-1][0] < driver.term:
            expected.append((driver.term, leader))
        driver.no_op(leader, ["a", "b", "c"], [])
    assert [(event.data[2], event.data[0]) for event in driver.events()] == expected


def test_repeated_expiry_proposals_expire_a_key_once() -> None:
    """A key expires only once, even if two leaders both propose its expiry."""
    driver = Driver()
    driver.do("put", "k", b"v", 500)
    driver.wall_ms += 500
    assert [driver.do("kv.expire", driver.wall_ms, 10) for _ in range(3)] == [1, 0, 0]
    driver.do("put", "k", b"again")
    assert driver.do("kv.expire", driver.wall_ms, 10) == 0
    topics = [event.topic.rpartition(".")[2] for event in driver.events()]
    assert topics == ["write_committed", "ttl_expired", "write_committed"]
