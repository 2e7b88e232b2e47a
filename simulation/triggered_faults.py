"""Faults that a node's action triggers, called *ambushes*.

They hit moments that random timing would rarely hit: a crash right after an acknowledgement, a
partition right after a read begins, or a power cut between a node's messages and its fsync.
`Faults` (faults.py) arms them, and calls `should_fire` for each action of a node.
"""

from dataclasses import dataclass
from random import Random

TRIGGERS: dict[str, tuple[str, ...]] = {
    "acknowledgement": ("append_reply",),
    "commit": ("commit",),
    "vote": ("request_vote", "response_vote", "pre_vote_reply"),
    "read": ("read", "read_index", "read_index_reply"),
    "forward": ("forward", "forward_reply"),
    "entries": ("append_entries",),
    "snapshot": ("snapshot_chunk", "snapshot_reply"),
    "transfer": ("timeout_now",),
    "installation": ("install",),
    "answer": ("answer",),
}
"""The triggers, mostly types of messages between nodes. `answer` is a response to a client."""

# The possible faults for each trigger, as `WHAT_WHOM`. `power` is a power loss.
ACTIONS: dict[str, tuple[str, ...]] = {
    "acknowledgement": ("kill_sender", "power_sender", "break_link", "isolate_receiver"),
    "commit": ("kill_sender", "power_sender"),
    "vote": ("kill_sender", "kill_sender", "break_link", "freeze_sender"),
    "read": ("isolate_sender", "freeze_sender", "kill_sender", "break_link"),
    "forward": ("kill_sender", "kill_receiver", "break_link", "isolate_receiver"),
    "entries": ("kill_sender", "power_sender", "break_link", "isolate_sender"),
    "snapshot": ("kill_sender", "kill_receiver", "power_receiver", "break_link"),
    "transfer": ("kill_sender", "kill_receiver", "isolate_sender", "freeze_sender"),
    "installation": ("kill_sender", "power_sender"),
    "answer": ("kill_sender", "power_sender", "power_majority", "isolate_sender"),
}
QUICK_RESTART_S = (0.002, 0.01, 0.05)


@dataclass(eq=False)
class TriggeredFault:
    """A fault that ignores `skip` triggers and fires at the next, on one node or on any."""

    triggers: tuple[str, ...]
    action: str
    name: str | None = None  # the node whose actions count; None: any
    skip: int = 0
    restart_s: tuple[float, ...] = QUICK_RESTART_S
    seconds: float = 0.0  # how long an isolation or a freeze lasts

    @classmethod
    def draw(cls, random: Random, victim: str) -> TriggeredFault:
        moment = random.choice(list(TRIGGERS))
        return cls(
            triggers=TRIGGERS[moment],
            action=random.choice(ACTIONS[moment]),
            name=random.choice([None, victim]),
            skip=random.choice([0, 0, 1, 5]),
            restart_s=random.choice([QUICK_RESTART_S, (0.5, 2.0)]),
            seconds=random.choice([0.3, 1.0, 2.0]),
        )

    def should_fire(self, name: str, what: str) -> bool:
        """Count a trigger, and return whether the ambush fires."""
        if what not in self.triggers or self.name not in (None, name):
            return False
        self.skip -= 1
        return self.skip < 0
