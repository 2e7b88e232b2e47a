"""Take in the attempts that a worker has started through its previous node."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from hooks.configuration.definition import HandlerDefinition, group_name
from hooks.execution.events.survivors import Survivor, Survivors
from hooks.ports import ClusterPort
from pubsub import group_reads
from pubsub.group_state.heirs import is_addressed_to
from pubsub.log import read_one
from tremula.runtime.api.context import DRY_RUN_TOKEN
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery

_SLICE: Final = 64  # events that are looked up before Raft can run again


async def sort_survivors(
    port: ClusterPort,
    handlers: Sequence[HandlerDefinition],
    listed: Sequence[Survivor],
    redact: Callable[[Delivery], Delivery | None],
) -> dict[str, Survivors]:
    """Group survivors by handler and key. The log has the keys, which a worker may not see."""
    found = {each.name: Survivors() for each in handlers}
    for number, survivor in enumerate(listed, 1):
        if not number % _SLICE:
            await trio.lowlevel.checkpoint()
        survivors, group = found.get(survivor.handler), group_name(survivor.handler)
        if survivors is None or survivor.token == DRY_RUN_TOKEN:
            survivor.discard()
        elif (delivery := _delivery_of(port, group, survivor.revision)) is None:
            survivors.without_key.append(survivor)
        else:
            key = delivery.order_key
            is_completed = group_reads.is_completed(port.connection, group, key, survivor.revision)
            if is_completed or redact(delivery) is not delivery:
                survivor.discard()
            survivors.add(key, survivor)
    return found


def _delivery_of(port: ClusterPort, group: str, revision: int) -> Delivery | None:
    read_event = partial(read_one, port.read_events)
    if revision > port.revision or (event := read_event(revision)) is None:
        return None
    if is_addressed_to(port.connection, event, group):
        return to_redelivery(event, read_event)
    return to_delivery(event)
