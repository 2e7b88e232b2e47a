"""Handler behaviour and checks that several workloads share."""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from random import Random

import trio

from cluster.core.node.node import Node
from pubsub import group_reads
from pubsub.jobs import queues
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.violation import Violation
from tremula.events.event import Event

WRITES = "hooks.kv.write_committed"
SELECTOR = {"pool": "main"}


def add_labels(machine: Machine) -> None:
    """Give the labels of `SELECTOR` to every machine except one."""
    if machine.name != "b":
        machine.labels = SELECTOR


def is_selector_unmatched(world: Environment) -> bool:
    """Return whether the operator has removed all nodes that have the labels of `SELECTOR`."""
    members = world.members()
    return bool(members) and all(each.labels != SELECTOR for each in members)


async def work(random: Random, takes_s: float, fails: float) -> None:
    """Simulate a handler that takes up to `takes_s` and fails with probability `fails`."""
    await trio.sleep(random.random() * takes_s)
    if random.random() < fails:
        raise ValueError("a planned failure")


def log_of(node: Node) -> list[Event]:
    """Return all events that retention has kept."""
    return node.read_events(1, 1 << 30, 1 << 40)


def floor_of(node: Node, group: str) -> int:
    """Return the revision up to which a group has completed everything, or -1 if it does not
    exist."""
    described = group_reads.describe(node.machine.connection, group)
    return min((int(p["floor"]) for p in described["partitions"]), default=0) if described else -1


def have_completed_writes(node: Node | None, names: Iterable[str]) -> bool:
    """Return whether these groups have completed every write of a key."""
    if node is None:
        return False
    newest = max((event.revision for event in log_of(node) if event.topic == WRITES), default=0)
    return all(floor_of(node, name) >= newest for name in names)


def is_drained(node: Node, queue: str) -> bool:
    """Return whether a queue has no unfinished jobs."""
    found = (each for each in queues.listing(node.machine.connection) if each["queue"] == queue)
    return all(each["waiting"] + each["running"] == 0 for each in found)


def check_once(who: str, done: Collection[int], wanted: Iterable[int]) -> None:
    """Check that each wanted event has exactly one effect."""
    if missing := set(wanted) - set(done):
        raise Violation(f"{who}: no effect of revisions {sorted(missing)[:10]}")
    check_no_repeats(who, done)


def check_no_repeats(who: str, revisions: Iterable[int]) -> None:
    """Check that each event has at most one effect."""
    if repeated := [revision for revision, times in Counter(revisions).items() if times > 1]:
        raise Violation(f"{who}: effects more than once for revisions {repeated[:10]}")


def check_key_order(who: str, handled: Iterable[tuple[str | None, int]]) -> None:
    """Check the order per key, given `(key, revision)` pairs in the order of handling."""
    by_key: dict[str | None, list[int]] = defaultdict(list)
    for key, revision in handled:
        by_key[key].append(revision)
    for key, revisions in by_key.items():
        if revisions != sorted(revisions):
            raise Violation(f"{who}: {key} out of order: {revisions}")
