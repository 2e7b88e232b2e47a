"""The options that a seed draws before a run: sizes, speeds and the mix of faults (swarm testing).

A report prints them first.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random


@dataclass(frozen=True, slots=True)
class Options:
    """Seconds are virtual. A rate is events per virtual second over the whole cluster."""

    nodes: int
    safety_s: float  # the length of the phase with faults
    latency_s: tuple[float, float]  # minimum, and maximum random extra
    fsync_s: tuple[float, float]
    clients: int
    think_s: float  # scales a client's pause between two operations
    keys: int
    write_share: float
    fault_rate: float
    faults: dict[str, float]  # name -> weight
    clock_skew_ms: int  # of the one node with a wrong clock
    compact_entries: int  # log length before compaction; 0: the product's default
    membership_rate: float
    workloads: tuple[str, ...] = ()  # in addition to the registers (node level)
    member_ttl_ms: int = 10_000  # session TTL of a node in its handlers' groups
    clocks_off_ms: int = 0  # error of all clocks, until they are corrected
    limits: dict[str, int] = field(default_factory=dict)  # see limits.py
    apply_s: float = 0.0  # to apply one entry while the faults last (core level)
    burst_s: float = 0.0  # looping clients all send at multiples of this (node level)
    interference: tuple[str, ...] = ()  # see node/workloads/interference.py
    lasting_faults: tuple[str, ...] = ()  # of the liveness phase, one for each faulty node
    troubles: tuple[str, ...] = ()  # see node/workloads/liveness/troubles.py
    lost_worker: tuple[str, ...] = ()  # a fault and a function; see lost_workers.py there

    @classmethod
    def draw_core(cls, random: Random, nodes: int, kinds: Sequence[str]) -> Options:
        """Draw options for the core level, where virtual time is cheap."""
        return cls(
            nodes=nodes,
            faults=_mix(random, kinds),
            safety_s=random.uniform(5.0, 15.0),
            latency_s=(random.choice([0.0001, 0.001, 0.02]), random.choice([0.0005, 0.01, 0.05])),
            fsync_s=(random.choice([0.0001, 0.002]), random.choice([0.001, 0.01, 0.1])),
            clients=random.randint(2, 8),
            think_s=random.choice([0.002, 0.02, 0.1]),
            keys=random.randint(1, 5),
            write_share=random.choice([0.3, 0.5, 0.8]),
            fault_rate=random.choice([0.5, 2.0, 5.0]),
            clock_skew_ms=random.choice([0, 1_000, 3_600_000, -3_600_000]),
            compact_entries=random.choice([20, 100, 1000]),
            membership_rate=random.choice([0.0, 0.0, 0.3, 3.0]),
        )

    @classmethod
    def draw_node(
        cls, random: Random, nodes: int, kinds: Sequence[str], workloads: Sequence[str]
    ) -> Options:
        """Draw options for the node level, where every operation runs through the whole product."""
        return cls(
            nodes=nodes,
            faults=_mix(random, kinds),
            safety_s=random.uniform(6.0, 14.0),
            latency_s=(random.choice([0.0001, 0.0005, 0.005]), random.choice([0.001, 0.005, 0.02])),
            fsync_s=random.choice([(0.0, 0.0), (0.0002, 0.001), (0.002, 0.02)]),
            clients=random.randint(2, 4),
            think_s=random.choice([0.05, 0.2, 0.4]),
            keys=random.randint(1, 5),
            write_share=random.choice([0.3, 0.6, 0.8]),
            fault_rate=random.choice([0.4, 1.0, 2.0]),
            clock_skew_ms=random.choice([0, 0, 1_000, 3_600_000, -3_600_000]),
            compact_entries=random.choice([0, 20, 100]),
            membership_rate=random.choice([0.0, 0.0, 0.2, 0.5]),
            workloads=tuple(random.sample(workloads, random.randint(1, min(3, len(workloads))))),
            member_ttl_ms=random.choice([2_000, 2_000, 10_000]),
            clocks_off_ms=random.choice([0, 0, 3_000, -28_800_000, -1_699_900_000_000]),
        )

    def lines(self) -> list[str]:
        """Format one line per option, with the faults last."""
        plain = [name for name in self.__slots__ if name not in ("faults", "limits")]
        lines = [f"  {name:<16}{getattr(self, name)}" for name in plain]
        lines += [f"  {'limit':<16}{name} = {value}" for name, value in self.limits.items()]
        faults = (f"{kind} {weight:.2f}" for kind, weight in self.faults.items())
        return [*lines, f"  {'faults':<16}{', '.join(faults)}"]


def _mix(random: Random, kinds: Sequence[str]) -> dict[str, float]:
    """Choose some kinds of fault with weights. `ambush` is triggered by a node's action."""
    chosen = random.sample(kinds, random.choice([1, 2, 4, 8, 12]))
    if "ambush" not in chosen and random.random() < 0.4:
        chosen.append("ambush")
    return {kind: random.uniform(0.2, 1.0) for kind in chosen}
