"""The cap on the whole log, checked against the promises of docs/reference/retention.md.

The cap would remove the events that other workloads need. It is therefore set on a copy of the
state at the end of a run, with the log, the rules and the groups that the run left behind.

The *cap* limits the number of events in the log. Unlike a retention rule, it also removes events
of a disabled handler, whose group is *protected*, and reports that with a `CAPPED` event. Retention
works in bounded steps (*slices*). `tests/simulation/month` checks the events that it must keep.
"""

from contextlib import closing
from random import Random
from typing import Any, Final

from cluster.core.machine import operations, state
from cluster.core.machine.machine import Machine
from cluster.features.vetoes.operations import WITH_VERDICT, RuleCache
from pubsub import log, retention
from pubsub.consumer_groups.losses import loss_of
from pubsub.group_state import group_settings
from simulation.node.models import expect
from simulation.violation import Violation
from tremula.events.event import Event, RetentionCapData

CAPPED: Final = "hooks.system.retention_capped"
TOPIC: Final = "capped.unread"
PROTECTED, UNPROTECTED = "hook.capped", "capped.unprotected"
SLICES_MAX: Final = 10_000


def check_cap(original: Machine, node: str, random: Random) -> None:
    """Cap a copy of a node's log so that two idle groups lose events, twice."""
    with closing(state.open_state(state.MEMORY)) as connection:
        with connection.backup("main", original.connection, "main") as backup:
            backup.step()
        machine = Machine(connection)
        rows: list[Any] = connection.execute("SELECT id FROM consumer_groups").fetchall()
        for (group_id,) in rows:
            settings = group_settings.load(connection, group_id)  # the run's groups keep nothing
            group_settings.store(connection, group_id, settings._replace(protected=False))
        for group in (PROTECTED, UNPROTECTED):
            options = {"protected": group == PROTECTED}
            _apply(machine, "group.define", group, TOPIC, 1, "latest", 1, options)
        policy = {"name": "capped", "pattern": TOPIC, "version": 1, "partitions": 1}
        policy |= {"scope": "cluster", "type": "in_process"}
        _apply(machine, "hook.register", node, [[policy, False, None]])
        _apply(machine, "retention.set", TOPIC, None, None)  # `--forever` does not stop the cap
        events_max, published = random.randint(2, 20), 0
        _apply(machine, "retention.cap", events_max)
        reports: list[Event] = []
        for _ in range(2):
            count = events_max + random.randint(1, 20)
            _apply(machine, "publish_batch", [[TOPIC, None, b""]] * count)
            published += count
            reports += _trim(machine, random)
            _check_log(machine, events_max, published)
        named = [name for report in reports for name in report.data[RetentionCapData.GROUPS]]
        counts = named.count(PROTECTED), named.count(UNPROTECTED)
        expect("the cap's reports of the protected and the unprotected group", counts, (1, 0))


def _apply(machine: Machine, name: str, *args: Any) -> None:
    """Apply an operation as the next entry, as a node does for its handlers: without veto rules."""
    wrapped: list[Any] = [None, [], [], name, args]  # an empty verdict of the veto rules
    is_exempt = machine.states[RuleCache].active is not None and name == "publish_batch"
    payload = operations.pack(0, 0, *((WITH_VERDICT, wrapped) if is_exempt else (name, args)))
    body = operations.seal([payload], machine.steady_ms, machine.elapsed_ms)
    command = bytes((operations.REGULAR,)) + body
    machine.apply(machine.applied_index + 1, machine.applied_term, command)


def _trim(machine: Machine, random: Random) -> list[Event]:
    """Run slices as the leader does, and return the reports of losses."""
    reports: list[Event] = []
    for _ in range(SLICES_MAX):
        if not retention.is_due(machine.connection, machine.steady_ms):
            return reports
        first = machine.revision + 1
        _apply(machine, "retention.trim", random.choice((1, 100)))
        reports += [event for event in _read(machine, first) if event.topic == CAPPED]
    raise Violation(f"retention is still due after {SLICES_MAX} slices")


def _check_log(machine: Machine, events_max: int, published: int) -> None:
    """Check that exactly the newest events are left, and that readers and groups see the loss."""
    connection, kept = machine.connection, _read(machine, 1)
    first = machine.revision - events_max + 1
    revisions = [event.revision for event in kept]
    expect("the events under the cap", revisions, list(range(first, machine.revision + 1)))
    gaps = [retention.compacted(connection, TOPIC, start) for start in (first - 1, first)]
    expect("the gaps under the cap", [gap and gap.first_revision for gap in gaps], [first, None])
    lost = published - sum(event.topic == TOPIC for event in kept)
    for group in (PROTECTED, UNPROTECTED):
        group_id = connection.execute("SELECT id FROM consumer_groups WHERE name = ?", (group,)).get
        loss = loss_of(connection, group_id)
        expect(f"the events that {group} lost to the cap", loss and loss.events, lost)


def _read(machine: Machine, first: int) -> list[Event]:
    return log.read(machine.connection, first, 1 << 30, 1 << 40)
