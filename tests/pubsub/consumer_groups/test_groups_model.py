"""Compare consumer groups with a naive model under random membership changes and checkpoints.

The model does not know how partitions are assigned, only which member may complete which events.
After each step it checks balance, minimal movement, two-step handover, increasing tokens, floors
that only a seek lowers, exactly-once effects, and identical rows on a second node.
"""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from pubsub import group_reads, groups
from pubsub.consumer_groups import checkpoint as checkpoints
from pubsub.consumer_groups import membership
from pubsub.group_reads import Assignment
from tests.pubsub.small_machine import SmallMachine
from tremula.values.rejection import Rejection

pytestmark = pytest.mark.slow

PARTITIONS = 4
TTL = 1_000
members = st.sampled_from(["a", "b", "c"])


class GroupsAgainstAModel(RuleBasedStateMachine):
    """One group with four partitions. The test assigns event n to partition n % 4."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes = [SmallMachine(), SmallMachine()]
        self.deadlines: dict[str, int] = {}
        self.elapsed_ms = 0
        self.completed: list[set[int]] = [set() for _ in range(PARTITIONS)]
        self.start = 0  # floor since the last seek
        self.effects: dict[str, int] = {}
        self.seeks = 0
        self.old: list[tuple[str, Assignment]] = []  # assignments that are no longer valid
        self.seen: list[tuple[str, Assignment]] = []

    @initialize()
    def define(self) -> None:
        assert self.both(groups.define, "g", ">", PARTITIONS, "earliest", 1) == 0
        self.publish(8)
        self.join("a")

    def both(self, operation: Any, *args: Any) -> Any:
        for node in self.nodes:
            node.elapsed_ms = self.elapsed_ms
        first, second = (node.do(operation, *args) for node in self.nodes)
        assert first == second
        return first

    def changes_members(self, operation: Any, *args: Any, released: str | None = None) -> Any:
        """Run a membership change and check how the partitions moved.

        `released` is a member that rejoined: it stays in the group but loses its previous claims.
        """
        before = self.partitions()
        result = self.both(operation, *args)
        after = self.partitions()
        alive = sorted(self.deadlines)

        def held_by(partition: dict[str, Any], names: list[str]) -> str | None:
            return next(
                (n for n in (partition["next_owner"], partition["owner"]) if n in names), None
            )

        old = [held_by(partition, alive) for partition in before]
        new = [held_by(partition, alive) for partition in after]
        if not alive:
            assert all(p["owner"] is p["next_owner"] is None for p in after)
            return result
        share, more = divmod(PARTITIONS, len(alive))
        counts = [new.count(name) for name in alive]
        assert sorted(counts) == [share] * (len(alive) - more) + [share + 1] * more
        most = sorted((old.count(name) for name in alive), reverse=True)
        surplus = sum(max(0, have - (share + (rank < more))) for rank, have in enumerate(most))
        assert sum(a is not None and a != b for a, b in zip(old, new, strict=True)) == surplus
        for was, now in zip(before, after, strict=True):
            if was["owner"] in alive and was["owner"] != released:
                assert now["owner"] == was["owner"], "moved away from a live member"
            else:
                assert now["owner"] in alive
                assert now["token"] > was["token"]
        return result

    @rule(member=members)
    def join(self, member: str) -> None:
        again = member in self.deadlines
        self.deadlines[member] = self.elapsed_ms + TTL
        self.changes_members(membership.join, "g", member, TTL, released=member if again else None)

    @rule(member=members)
    def leave(self, member: str) -> None:
        expected = 1 if self.deadlines.pop(member, None) else 0
        assert expected == self.changes_members(membership.leave, member)

    @rule(milliseconds=st.integers(1, TTL // 2), kept=st.lists(members, unique=True))
    def time_passes(self, milliseconds: int, kept: list[str]) -> None:
        for member in kept:
            if member in self.deadlines:
                self.deadlines[member] = self.elapsed_ms + TTL
                assert self.both(membership.keepalive, member) == self.elapsed_ms + TTL
        self.elapsed_ms += milliseconds
        dead = [name for name, at in sorted(self.deadlines.items()) if at <= self.elapsed_ms]
        for name in dead:
            del self.deadlines[name]
        assert len(dead) == self.changes_members(membership.expire, self.elapsed_ms)

    @rule(count=st.integers(1, 6))
    def publish(self, count: int) -> None:
        for node in self.nodes:
            node.publish(*["k"] * count)

    def valid(self) -> list[tuple[str, Assignment]]:
        connection = self.nodes[0].connection
        return [
            (m, a) for m in sorted(self.deadlines) for a in group_reads.assignments(connection, m)
        ]

    def partitions(self) -> list[dict[str, Any]]:
        description = group_reads.describe(self.nodes[0].connection, "g")
        assert description is not None
        found: list[dict[str, Any]] = description["partitions"]
        return found

    def checkpoint(self, data: st.DataObject, member: str, assignment: Assignment) -> Any:
        """Send a random checkpoint with one effect per event; return its result and contents."""
        newest = self.nodes[0].revision
        floor = data.draw(st.integers(0, min(newest, assignment.floor + 5)), label="floor")
        above = [r for r in range(floor + 1, newest + 1) if r % PARTITIONS == assignment.partition]
        done = data.draw(st.lists(st.sampled_from(above), unique=True) if above else st.just([]))
        release = data.draw(st.booleans(), label="release")
        completes = [
            r for r in range(1, floor + 1) if r % PARTITIONS == assignment.partition
        ] + done
        effects = [[assignment.partition, r, [["put", [f"{self.seeks}/{r}"]]]] for r in completes]
        item = [assignment.partition, assignment.token, floor, done, release, len(completes), []]
        result = self.both(checkpoints.checkpoint, "g", member, [item], effects)
        return result, completes, floor, release

    @precondition(lambda self: self.valid())
    @rule(data=st.data())
    def owner_checkpoints(self, data: st.DataObject) -> None:
        member, assignment = data.draw(st.sampled_from(self.valid()))
        waiting = self.partitions()[assignment.partition]["next_owner"]

        result, completes, floor, release = self.checkpoint(data, member, assignment)

        assert result == []
        for revision in completes:
            if revision > self.start and revision not in self.completed[assignment.partition]:
                self.completed[assignment.partition].add(revision)
                key = f"{self.seeks}/{revision}"
                self.effects[key] = self.effects.get(key, 0) + 1
        now = self.partitions()[assignment.partition]
        assert now["floor"] == max(floor, assignment.floor)
        if release and waiting is not None:
            assert (now["owner"], now["next_owner"]) == (waiting, None)
            assert now["token"] > assignment.token
        else:
            assert (now["owner"], now["token"]) == (member, assignment.token)

    @precondition(lambda self: self.old)
    @rule(data=st.data())
    def fenced_member_checkpoints(self, data: st.DataObject) -> None:
        member, assignment = data.draw(st.sampled_from(self.old))
        before = [node.dump() for node in self.nodes]

        result, *_ = self.checkpoint(data, member, assignment)

        assert isinstance(result, Rejection)
        assert result.code == "fenced"
        assert before == [node.dump() for node in self.nodes]

    @rule(data=st.data())
    def seek(self, data: st.DataObject) -> None:
        start = data.draw(st.integers(1, self.nodes[0].revision + 1), label="start")
        assert self.both(groups.seek, "g", start) == start - 1
        self.start = start - 1
        self.seeks += 1
        self.completed = [set() for _ in range(PARTITIONS)]

    @invariant()
    def holds(self) -> None:
        first, second = self.nodes
        assert first.dump() == second.dump()
        for number, partition in enumerate(self.partitions()):
            floor = partition["floor"]
            kept = group_reads.completions(first.connection, "g", number)
            assert all(revision > floor for revision in kept)
            expected = {r for r in self.completed[number] if r > floor}
            assert expected == set(kept)
        for key, count in self.effects.items():
            assert count == first.value(key) == 1, key
        valid = self.valid()
        tokens = [assignment.token for _, assignment in valid]
        assert len(tokens) == len(set(tokens)), "two owners under one token"
        now = {(member, assignment.partition, assignment.token) for member, assignment in valid}
        for member, assignment in self.seen:
            if (member, assignment.partition, assignment.token) not in now and (
                member,
                assignment,
            ) not in self.old:
                self.old.append((member, assignment))
        self.seen = valid


GroupsAgainstAModel.TestCase.settings = settings(max_examples=60, stateful_step_count=30)
TestGroupsAgainstAModel = GroupsAgainstAModel.TestCase
TestGroupsAgainstAModel.__doc__ = "Random lives of members and checkpoints agree with the model."
