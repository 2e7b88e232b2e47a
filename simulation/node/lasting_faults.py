"""Faults that last until they are healed, and so outlast every lease and timeout.

They affect only a minority of the nodes, one fault each, so the cluster must keep working. A fault
of kind `x` is the method `_x`. A fault has *settled* once its node is steadily out of service. One
that leaves the node partly working never settles.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from random import Random
from typing import Final

from simulation.node.links import Links
from simulation.stage import FaultStage

PAUSE_S: Final = 3_600.0
FSYNC_S_FIRST: Final = 0.01
FSYNC_S_LAST: Final = 5.0
SLOWDOWN_S_MAX: Final = 25

SETTLES_AFTER_S: Final = {
    "dead_node": 0.0,
    "paused_node": 0.0,
    "one_way_node": 0.0,
    "broken_link": inf,
    "flapping_node": inf,
    "packet_loss": inf,
    "degrading_disk": SLOWDOWN_S_MAX,
}
INTERMITTENT_KINDS: Final = ("flapping_node", "packet_loss")
"""Their node can return, renew its session and fail again, before it is known to be unreliable."""
LASTING_KINDS: Final = tuple(SETTLES_AFTER_S)


class LastingFaults:
    """The lasting faults of a run."""

    def __init__(self, stage: FaultStage, links: Callable[[], Links]) -> None:
        self._stage = stage
        self._links = links
        self._victims: list[str] = []
        self._stops = 0

    def inject(self, kind: str, random: Random, victim: str) -> None:
        """Begin a fault, unless the node has one already or the majority needs it."""
        if victim in self._victims or len(self._victims) >= (len(self._stage.names) - 1) // 2:
            return
        self._victims.append(victim)
        getattr(self, f"_{kind}")(random, victim)

    def stop(self) -> None:
        """Do no further harm. The caller heals the nodes, their disks and the cuts."""
        self._stops += 1
        self._victims.clear()
        self._links().loss.clear()

    def _later(self, delay_s: float, action: Callable[[], None]) -> None:
        stops = self._stops
        self._stage.after(delay_s, lambda: action() if stops == self._stops else None)

    def _directions(self, victim: str) -> tuple[list[tuple[str, str]], list[tuple[str, str]]]:
        """Return the directions from a node to its peers, and those back."""
        peers = self._stage.others(victim)
        return [(victim, peer) for peer in peers], [(peer, victim) for peer in peers]

    def _dead_node(self, random: Random, victim: str) -> None:
        self._stage.crash(victim, power=random.random() < 0.5)

    def _paused_node(self, random: Random, victim: str) -> None:
        self._stage.freeze(victim, PAUSE_S)

    def _one_way_node(self, random: Random, victim: str) -> None:
        """Let a node only send to its peers, or only receive. Its clients still reach it."""
        for direction in random.choice(self._directions(victim)):
            self._stage.cut(*direction)

    def _broken_link(self, random: Random, victim: str) -> None:
        """Cut one direction between a node and one of its peers."""
        outgoing, incoming = self._directions(victim)
        self._stage.cut(*random.choice(outgoing + incoming))

    def _flapping_node(self, random: Random, victim: str) -> None:
        """Cut a node off from its peers again and again."""
        outgoing, incoming = self._directions(victim)
        down_s = random.choice([0.3, 2.0, 8.0])
        up_s = random.choice([0.3, 2.0, 8.0])

        def cut() -> None:
            seconds = down_s * random.uniform(0.5, 1.5)
            self._stage.record(f"{victim} is cut off", seconds)
            for direction in outgoing + incoming:
                self._stage.cut(*direction)
            self._later(seconds, heal)

        def heal() -> None:
            for direction in outgoing + incoming:
                self._stage.heal(*direction)
            self._later(up_s * random.uniform(0.5, 1.5), cut)

        cut()

    def _packet_loss(self, random: Random, victim: str) -> None:
        outgoing, incoming = self._directions(victim)
        share = random.choice([0.02, 0.1, 0.3])
        self._stage.record(f"{victim} loses {share:.0%} of its packets")
        self._links().loss.update(dict.fromkeys(outgoing + incoming, share))

    def _degrading_disk(self, random: Random, victim: str) -> None:
        """Slow a disk by the same factor each second, so that no single fsync stands out."""
        seconds = random.randint(SLOWDOWN_S_MAX // 3, SLOWDOWN_S_MAX)
        self._stage.record(f"the fsync of {victim} grows to {FSYNC_S_LAST:g} s", seconds)
        for second in range(seconds + 1):
            fsync_s = FSYNC_S_FIRST * (FSYNC_S_LAST / FSYNC_S_FIRST) ** (second / seconds)
            self._later(second, partial(self._stage.slow_disk, victim, (fsync_s, 0.0)))
