"""Random programs under random schedules commit in a serial order, and all of them end."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from hooks.limits import DEFAULT_LIMITS
from simulation.node.models import programs
from simulation.node.workloads.handler_checks import check_key_order, check_once
from tests.hooks.execution.transactions.fleet import GROUP, TOPIC, Cluster, Member, finish
from tests.hooks.workbench import TIGHT_LIMITS
from tests.tiers import seeds
from tremula.events.decoded import Event

STEPS = 300
POLICIES: list[dict[str, Any]] = [
    {},
    {},
    {"concurrency": 1},
    {"batch_max": 3},
    {"batch_max": 4, "batch_wait": "50ms"},
    {"breaker_failures": 2, "breaker_open": "100ms"},
    {"order_by": "handler", "concurrency": 1},
]
COALESCING: list[dict[str, Any]] = [{"debounce": "20ms"}, {"throttle": "50ms"}]


class Schedule:
    """Members run programs while they are replaced, paused and reconfigured."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.cluster = Cluster(random.choice([1, 2, 4]))
        self.limits = random.choice([DEFAULT_LIMITS, TIGHT_LIMITS])
        self.coalesces = random.random() < 0.2
        self.policy = self.draw_policy()
        self.programs = programs.generate(random, 120)
        self.members: dict[str, Member] = {}

    def draw_policy(self) -> dict[str, Any]:
        policies = COALESCING if self.coalesces else POLICIES
        fitting = [
            each for each in policies if self.cluster.partitions == 1 or "order_by" not in each
        ]
        return {"concurrency": 3, "max_attempts": 2, **self.random.choice(fitting)}

    def run(self) -> None:
        cluster, random = self.cluster, self.random
        steps: list[tuple[float, Callable[[Member], object]]] = [
            (5, lambda _: self.publish()),
            (4, lambda _: cluster.do("put", random.choice(programs.KEYS), b"7")),
            (6, lambda _: self.wait()),
            (10, Member.assign),
            (15, Member.read),
            (25, Member.start),
            (45, lambda member: member.calls and member.step(random.choice(member.calls))),
            (10, lambda member: member.build(flush=random.random() < 0.7)),
            (12, Member.submit),
            (10, Member.respond),
        ]
        faults: list[tuple[float, Callable[[Member], object]]] = [
            (2, lambda _: self.join()),
            (1, lambda member: cluster.do("group.leave", member.name)),
            (2, lambda _: self.pause(random.random() < 0.4)),
            (3, self.reload),
            (2, Member.halve),
            (3, lambda member: member.calls and member.cut(member.calls[0])),
            (2, lambda member: member.calls and member.end(member.calls[0], is_stopped=True)),
        ]
        steps += [(weight * random.random() ** 2, fault) for weight, fault in faults]
        for _ in range(random.randint(1, 3)):
            self.join()
        self.publish()
        for _, step in random.choices(steps, [weight for weight, _ in steps], k=STEPS):
            step(random.choice(list(self.members.values())))
        self.pause(False)
        self.join()
        finish(cluster, list(self.members.values()))

    def publish(self) -> None:
        keys = self.random.choice(["k", "kl", "klmnop"])
        for _ in range(min(len(self.programs), self.random.randint(1, 8))):
            self.cluster.publish(self.random.choice(keys), self.programs.pop())

    def wait(self) -> None:
        self.cluster.elapsed_ms += self.random.choice([5, 50, 600])

    def join(self) -> None:
        """Add a member, or restart one."""
        name = self.random.choice("abc")
        self.members[name] = member = Member(self.cluster, name, self.limits, **self.policy)
        if self.random.random() < 0.8:
            member.become_quick()

    def pause(self, is_paused: bool) -> None:
        result = self.cluster.do("group.pause" if is_paused else "group.resume", GROUP)
        assert isinstance(result, int | None), result

    def reload(self, member: Member) -> None:
        self.policy = self.draw_policy()
        member.update(**self.policy)

    def check(self) -> None:
        log = [*map(Event._make, self.cluster.log())]
        committed = programs.check_serial_order(log)
        check_key_order("h", [(event.key, event.revision) for event in committed])
        events = [event for event in log if event.topic == TOPIC]
        dead = self.cluster.dead_letters()
        planned = {event.revision for event in events if programs.gives_up(event)}
        assert dead.keys() <= planned, dead
        wanted = {e.key if self.coalesces else e.revision: e.revision for e in events}
        check_once("h", [*dead, *(event.revision for event in committed)], wanted.values())


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1_000, in_ci=30))
def test_programs_commit_in_a_serial_order(seed: int) -> None:
    """Each event commits once and in the order of its key, unless its program gives up."""
    schedule = Schedule(seed)
    schedule.run()
    schedule.check()
