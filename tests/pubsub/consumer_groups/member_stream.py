"""Feed the stream of a group member from a `SmallMachine`, and read its items."""

from typing import Any

from pubsub import log
from pubsub.consumption import PumpOutput
from pubsub.log import Compacted
from tests.pubsub.small_machine import SmallMachine
from tremula.events.event import Event

TTL = 10_000


class Source:
    """An event source that reads the log of a `SmallMachine`."""

    def __init__(self, machine: SmallMachine) -> None:
        self.machine = machine

    def read_events(self, from_revision: int, events_max: int, bytes_max: int) -> list[Event]:
        return log.read(self.machine.connection, from_revision, events_max, bytes_max)

    def compacted(self, pattern: str, from_revision: int) -> Compacted | None:
        return None


def items_of(sent: PumpOutput) -> list[Any]:
    """Return the items of a pump, whether or not they are packed."""
    if sent.packed is None:
        return sent.events
    numbers, tokens, events = sent.packed
    return list(zip(numbers, tokens, events.decode(Event), strict=True))
