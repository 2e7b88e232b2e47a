"""Find the hooks of this node's workers that stand by, because another module has their name."""

from collections.abc import Iterator
from typing import NamedTuple

from hooks.execution.membership.roster import is_rival
from hooks.execution.service import HookService
from hooks.replicated import registrations, worker_hooks


class Rival(NamedTuple):
    """A hook that gets no events."""

    name: str
    standby: str  # why, and the remedy
    is_move: bool  # its module has had the name, so this is a part of a deploy or a rollback


def rival_hooks(service: HookService) -> Iterator[Rival]:
    """Yield each once, however many workers have it."""
    connection = service.port.connection
    lanes = (lane for each in service.worker_services for lane in each.lanes)
    waiting = {
        (lane.name, lane.definition.defined_in): lane for lane in lanes if lane.placement.standby
    }
    for (name, module), lane in waiting.items():
        active = registrations.load(connection, [name]).get(name)
        if active is not None and is_rival(lane.definition, active.policy):
            is_move = module in worker_hooks.modules_of(connection, name)
            yield Rival(name, f"{lane.placement.standby} (this one is in {module})", is_move)
