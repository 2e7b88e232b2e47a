"""Let the member of a worker replace those that the same worker has had before.

The name of such a member ends with the worker's *identity*, which only that worker can get, and
the number of its session. Other members have neither, and replace nothing.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

import trio

from hooks.execution.events.survivors import Survivor, Survivors
from hooks.execution.work.handler_work import HandlerWork
from pubsub.group_state.handovers import checksum_of

SESSIONS_MAX: Final = 2**32


@dataclass(eq=False)
class Resumption:
    """What a worker has told its node about its earlier sessions."""

    identity: str = ""
    number: int = 0
    on_adopted: Callable[[str], None] = lambda handler: None
    survivors: dict[str, Survivors] = field(default_factory=dict)  # until their handler has joined
    may_return: bool = False  # its connection has just closed, and it may be attaching again

    @property
    def suffix(self) -> str:
        return self.identity and f"{self.identity}-{self.number}"

    def adopt(self, work: HandlerWork, inherited: Collection[int], now_ms: int) -> None:
        """Pass a handler's survivors to its work. Only those of the `inherited` keys may go on."""
        name = work.definition.name
        survivors = self.survivors.pop(name, Survivors())
        for key, of_key in survivors.by_key.items():
            for each in of_key:
                if each.is_running:
                    _occupy_slot(work, each)
                if checksum_of(key) not in inherited:
                    each.discard()
        if survivors.by_key:
            work.scheduler.survivors = survivors.by_key
            work.started_ms = now_ms
            self.on_adopted(name)


def _occupy_slot(work: HandlerWork, survivor: Survivor) -> None:
    def free() -> None:
        work.running -= survivor.has_slot
        survivor.has_slot = False

    work.running += 1
    survivor.has_slot = True
    survivor.on_end.append(free)


async def stop_survivors(survivors: Iterable[Survivor]) -> None:
    """Return when none of them runs."""
    listed = list(survivors)
    for each in listed:
        each.discard()
    for each in listed:
        if each.is_running:
            ended = trio.Event()
            each.on_end.append(ended.set)
            await ended.wait()
