"""The faults of a run at either level: a schedule drawn from the seed, and the effect of each kind.

A schedule is a list of strikes. Each has a time, a kind and its own seed, so one can be left out
without changing the others; that is how a failing run is shrunk. Each kind is a method that injects
the fault and schedules its repair. Faults with several ordered steps are in fault_scenarios.py, and
those that an event triggers are in triggered_faults.py.

- A *strike* is a `ScheduledFault`. `_strike` calls the method `_x` for a strike of kind `x`.
- An *ambush* is a `TriggeredFault`, which waits for a node's action such as sending a vote.
- The *stage* is the interface to the simulated nodes. Each *level* implements it: the one that runs
  only Raft cores, and the one that runs whole nodes.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from random import Random
from typing import NamedTuple

from simulation import fault_scenarios
from simulation.fault_scenarios import Script
from simulation.options import Options
from simulation.stage import FaultStage
from simulation.triggered_faults import TriggeredFault

SCRIPT_STEP_S = 0.01
CONDITION_TIMEOUT_S = 3.0
"""The longest that a script waits for a condition, or an ambush for its trigger."""


class ScheduledFault(NamedTuple):
    """One fault of a schedule."""

    at_s: float
    kind: str
    seed: int

    def __str__(self) -> str:
        return f"{self.at_s:.3f} s {self.kind}"


def draw_fault_schedule(random: Random, options: Options) -> list[ScheduledFault]:
    """Draw strikes of the options' kinds at random times of the safety phase."""
    strikes: list[ScheduledFault] = []
    kinds = list(options.faults)
    at_s = random.expovariate(options.fault_rate)
    while kinds and at_s < options.safety_s:
        kind = random.choices(kinds, [options.faults[name] for name in kinds])[0]
        strikes.append(ScheduledFault(at_s, kind, random.getrandbits(32)))
        at_s += random.expovariate(options.fault_rate)
    return strikes


class Faults:
    """Injects a schedule of faults into a stage, and undoes them all at the end."""

    KINDS: tuple[str, ...] = (
        "crash",
        "power",
        "majority",
        "storm",
        "hunt",
        "disconnect",
        "isolate",
        "split",
        "bridge",
        "one_way",
        "flap",
        "swizzle",
        "slow_link",
        "slow_disk",
        "freeze",
        "clock",
        "sleep",
        "transfer",
        "ambush",
        *fault_scenarios.SCRIPTS,
    )

    def __init__(
        self,
        stage: FaultStage,
        strikes: Iterable[ScheduledFault],
        kept: Collection[int] | None = None,
    ) -> None:
        """If `kept` is given, inject only the strikes with these numbers."""
        self.stage = stage
        self.is_over = False
        self._schedule = list(strikes)
        self._selected = kept
        self._armed: list[tuple[TriggeredFault, Random]] = []
        self._scripts = 0  # in progress

    def begin(self) -> None:
        for number, strike in enumerate(self._schedule):
            if self._selected is None or number in self._selected:
                self.later(strike.at_s, partial(self._inject, strike))

    def heal_all(self) -> None:
        """End all faults: start every node and open every link."""
        self.heal_only(self.stage.names)

    def heal_only(self, names: Sequence[str]) -> None:
        """End the schedule, and heal these nodes and the links between them. Other faults stay."""
        self.is_over = True
        self._armed = []
        stage = self.stage
        stage.prefer(None)
        for name in names:
            stage.crash_soon(name, None)
            stage.slow_disk(name, (0.0001, 0.001))
            stage.freeze(name, 0.0)
        pairs = [(one, other) for one in names for other in names if one < other]
        self.heal_pairs(pairs)
        for one, other in pairs:
            stage.delay(one, other, 0.0)
            stage.delay(other, one, 0.0)
        for name in names:
            stage.start(name)

    # --- ambushes ---

    @property
    def has_armed_faults(self) -> bool:
        return bool(self._armed)

    def on_action(self, name: str, what: str, to: str | None) -> None:
        """Report an action of a node that may trigger an ambush.

        May raise, like `FaultStage.crash_now`.
        """
        for waiting in [w for w in self._armed if w[0].should_fire(name, what)]:
            self._armed.remove(waiting)
            ambush, random = waiting
            self.stage.record(f"ambush: {ambush.action} at {what} of {name}")
            self._fire(ambush, random, name, to)

    def arm(self, ambush: TriggeredFault, random: Random) -> None:
        """Arm an ambush for a limited time."""
        waiting = (ambush, random)
        self._armed.append(waiting)

        def disarm() -> None:
            if waiting in self._armed:
                self._armed.remove(waiting)

        self.later(CONDITION_TIMEOUT_S, disarm)

    def _fire(self, ambush: TriggeredFault, random: Random, sender: str, to: str | None) -> None:
        """Inject an ambush's fault.

        Other nodes are affected only once the message has been sent.
        """
        stage = self.stage
        action, _, whom = ambush.action.partition("_")
        name = to if whom == "receiver" and to is not None and to in stage.names else sender
        power = action == "power"
        if whom == "majority":
            stage.when_sent(sender, partial(self._majority_off, random, sender))
        elif action in ("kill", "power"):
            restart = partial(self.restart_later, random, name, ambush.restart_s)
            stage.when_sent(sender, restart)
            if name == sender:
                stage.crash_now(name, power=power)
            else:
                stage.when_sent(sender, partial(stage.crash, name, power=power))
        elif action == "isolate":
            self.separate([name], random.random() < 0.5, ambush.seconds)
        elif action == "freeze":
            stage.freeze(name, ambush.seconds)
        elif to is not None and to in stage.names:
            stage.when_sent(sender, partial(stage.disconnect, sender, to))

    # --- building blocks ---

    def later(self, delay_s: float, action: Callable[[], None]) -> None:
        """Run an action after a delay, unless the faults are over by then."""
        self.stage.after(delay_s, lambda: None if self.is_over else action())

    def play(self, script: Script) -> None:
        """Run a script step by step until it or the faults end.

        Scripts need at least three nodes.
        """
        stage = self.stage
        if len(stage.names) < 3:
            return
        self._scripts += 1

        def advance() -> None:
            step = next(script, None)
            if callable(step):
                wait(step, stage.now + CONDITION_TIMEOUT_S)
            elif step is not None:
                self.later(step, advance)
            else:
                self._scripts -= 1

        def wait(condition: Callable[[], bool], until: float) -> None:
            if condition() or stage.now >= until:
                advance()
            else:
                self.later(SCRIPT_STEP_S, lambda: wait(condition, until))

        advance()

    def restart_later(
        self, random: Random, name: str, choices: tuple[float, ...] = (0.05, 0.5, 2.0)
    ) -> None:
        """Restart a dead node after a random delay, unless it is running by then."""
        after = self.stage.after if self.is_over else self.later  # an ambush may outlast `heal_all`
        after(random.choice(choices), lambda: self.stage.start(name))

    def separate(self, side: list[str], breaks: bool, seconds: float) -> None:
        """Block the traffic between `side` and the other nodes.

        `breaks` also closes their sessions.
        """
        others = [name for name in self.stage.names if name not in side]
        self.cut_pairs([(a, b) for a in side for b in others], breaks, seconds)

    def cut_pairs(self, pairs: list[tuple[str, str]], breaks: bool, seconds: float) -> None:
        """Block the traffic within each pair for this long."""
        stage = self.stage
        left, right = (" ".join(dict.fromkeys(pair[side] for pair in pairs)) for side in (0, 1))
        stage.record(f"the network is cut between {left} and {right}", seconds)
        for a, b in pairs:
            stage.cut(a, b)
            stage.cut(b, a)
            if breaks:
                stage.disconnect(a, b)
        self.later(seconds, lambda: self.heal_pairs(pairs))

    def heal_pairs(self, pairs: Iterable[tuple[str, str]]) -> None:
        for a, b in pairs:
            self.stage.heal(a, b)
            self.stage.heal(b, a)

    def _inject(self, strike: ScheduledFault) -> None:
        random = Random(strike.seed)
        if self._scripts and random.random() < 0.9:
            return  # mostly do not disturb a running script
        victim = self._choose_victim(random)
        self.stage.record(f"{strike.kind} {victim}")
        self._strike(strike.kind, random, victim)

    def _strike(self, kind: str, random: Random, victim: str) -> None:
        if kind in fault_scenarios.SCRIPTS:
            if (leader := self.stage.leader()) is not None:
                self.play(fault_scenarios.SCRIPTS[kind](self, random, leader))
        else:
            getattr(self, f"_{kind}")(random, victim)

    def _choose_victim(self, random: Random) -> str:
        """Choose a node, with a 50% preference for the leader."""
        leader = self.stage.leader()
        if leader is not None and random.random() < 0.5:
            return leader
        return random.choice(list(self.stage.names))

    # --- processes ---

    def _crash(self, random: Random, victim: str) -> None:
        """Kill the node during one of its next I/O calls, or after 50 ms at the latest."""
        stage = self.stage
        stage.crash_soon(victim, random.randrange(12))

        def make_sure() -> None:
            stage.crash_soon(victim, None)
            stage.crash(victim)
            self.restart_later(random, victim)

        self.later(0.05, make_sure)

    def _power(self, random: Random, victim: str) -> None:
        """Cut the power of some or all nodes at once."""
        names = list(self.stage.names)
        self._power_off(random, random.sample(names, random.randint(1, len(names))))

    def _majority(self, random: Random, victim: str) -> None:
        self._majority_off(random, self.stage.leader() or victim)

    def _majority_off(self, random: Random, leader: str) -> None:
        """Cut the power of a majority that includes the leader."""
        others = self.stage.others(leader)
        self._power_off(random, [leader, *random.sample(others, len(others) // 2)])

    def _power_off(self, random: Random, names: list[str]) -> None:
        for name in names:
            self.stage.crash(name, power=True)
            self.restart_later(random, name)

    def _storm(self, random: Random, victim: str) -> None:
        """Crash random nodes in quick succession, and restart them quickly."""
        for turn in range(random.randint(3, 8)):
            name = random.choice(list(self.stage.names))
            self.later(turn * 0.15, partial(self.stage.crash, name))
            back_s = turn * 0.15 + random.choice((0.02, 0.3))
            self.later(back_s, partial(self.stage.start, name))

    def _hunt(self, random: Random, victim: str) -> None:
        self.play(fault_scenarios.hunt(self, random))

    def _freeze(self, random: Random, victim: str) -> None:
        """Suspend the node (SIGSTOP) and resume it later. Its sessions stay open."""
        self.stage.freeze(victim, random.choice([0.1, 1.0, 3.0]))

    def _late_timers(self, random: Random, victim: str) -> None:
        """Make all timers late, and kill a node. The cluster must work even if they stay late."""
        for name in self.stage.names:
            self.stage.delay_timers(name, random.choice([0.055, 0.08]))
        self.stage.crash(victim)
        self.restart_later(random, victim)

    # --- links ---

    def _disconnect(self, random: Random, victim: str) -> None:
        if others := self.stage.others(victim):
            self.stage.disconnect(victim, random.choice(others))

    def _isolate(self, random: Random, victim: str) -> None:
        self._separate(random, [victim])

    def _split(self, random: Random, victim: str) -> None:
        names = list(self.stage.names)
        self._separate(random, random.sample(names, len(names) // 2))

    def _separate(self, random: Random, side: list[str]) -> None:
        self.separate(side, random.random() < 0.5, random.choice([0.2, 1.0, 3.0]))

    def _bridge(self, random: Random, victim: str) -> None:
        """Split the cluster so that only one node reaches both sides."""
        others = self.stage.others(victim)
        random.shuffle(others)
        left, right = others[: len(others) // 2], others[len(others) // 2 :]
        pairs = [(a, b) for a in left for b in right]
        self.cut_pairs(pairs, random.random() < 0.5, random.choice([0.5, 2.0]))

    def _one_way(self, random: Random, victim: str) -> None:
        pairs = [(victim, name) for name in self.stage.others(victim) if random.random() < 0.7]
        if random.random() < 0.5:
            pairs = [(b, a) for a, b in pairs]
        for a, b in pairs:
            self.stage.cut(a, b)
        self.later(random.choice([0.2, 1.0]), lambda: self.heal_pairs(pairs))

    def _flap(self, random: Random, victim: str) -> None:
        for turn in range(6):
            self.later(turn * 0.2, lambda: self._disconnect(random, victim))

    def _swizzle(self, random: Random, victim: str) -> None:
        """Isolate nodes one after another, and reconnect them in a different order."""
        names = random.sample(list(self.stage.names), random.randint(1, len(self.stage.names)))
        back = random.sample(names, len(names))
        for turn, (gone, returned) in enumerate(zip(names, back, strict=True)):
            apart = [(gone, other) for other in self.stage.others(gone)]
            self.later(turn * 0.3, partial(self.cut_pairs, apart, False, CONDITION_TIMEOUT_S))
            again = [(returned, other) for other in self.stage.others(returned)]
            self.later((len(names) + turn) * 0.3, partial(self.heal_pairs, again))

    def _slow_link(self, random: Random, victim: str) -> None:
        if others := self.stage.others(victim):
            one, other = random.sample([victim, random.choice(others)], 2)
            self.stage.delay(one, other, random.choice([0.05, 0.2]))
            self.later(2.0, partial(self.stage.delay, one, other, 0.0))

    # --- disks and clocks ---

    def _slow_disk(self, random: Random, victim: str) -> None:
        self.stage.slow_disk(victim, (0.25, 0.1))
        self.later(2.0, partial(self.stage.slow_disk, victim, None))

    def _clock(self, random: Random, victim: str) -> None:
        """Make the first node's wall clock jump. The other clocks are not changed."""
        self.stage.skew_clock(random.choice([0, 5_000, 3_600_000, -3_600_000]))

    def _sleep(self, random: Random, victim: str) -> None:
        """Suspend all machines, as closing a laptop's lid does."""
        seconds = random.choice([1, 10, 28_800])
        self.stage.record(f"all machines sleep for {seconds} s")
        self.stage.sleep(seconds)

    # --- others ---

    def _transfer(self, random: Random, victim: str) -> None:
        self.stage.transfer(random.choice([None, victim]))

    def _ambush(self, random: Random, victim: str) -> None:
        self.arm(TriggeredFault.draw(random, victim), random)
