"""A hook that does what its payload says, to a counter for each key."""

from dataclasses import dataclass, field
from typing import Any

import trio

from tremula import (
    Decline,
    GiveUp,
    HookContext,
    Snooze,
    WithEffects,
    cancel_timer,
    hook,
    publish_later,
    put,
)


@dataclass
class Step:
    add: int = 0
    sleep_s: float = 0
    then: str = ""
    timer_s: int = 0  # sets a timer whose payload is `timer`
    timer: dict[str, Any] = field(default_factory=dict)
    timer_topic: str = "desk.work"
    counter: str = ""  # instead of the event's key


@dataclass
class Total:
    value: int


@hook("desk.work", timeout="30s", retry_for="1h", partitions=1, loop="trio")
async def desk(context: HookContext, step: Step) -> WithEffects[Total]:
    store: Any = context.store
    key = step.counter or str(context.key)
    total = (await store.get(key, int) or 0) + step.add
    store.put(key, total)
    if step.sleep_s:
        await trio.sleep(step.sleep_s)
    if total < 0:
        raise Decline("negative", {"total": total})
    errors = {"give up": GiveUp("no way"), "raise": OSError("down"), "snooze": Snooze("1h")}
    if step.then in errors:
        raise errors[step.then]
    effects = []
    if step.then == "cancel":
        effects.append(cancel_timer("alarm", key=context.key))
    if step.then == "bad effect":
        effects.append(put("k", 1, lease=7))
    if step.timer_s:
        delay = f"{step.timer_s}s"
        effects.append(
            publish_later(step.timer_topic, step.timer, key=context.key, delay=delay, name="alarm")
        )
    return WithEffects(Total(total), effects)


@hook("picky.*", filter="json > 0", on_failure="block")
def picky(context: HookContext, number: int) -> list[int]:
    if number == 13:
        raise GiveUp("unlucky")
    return list(range(1, number))


@hook("batches", batch_max=10)
def batched(context: HookContext) -> None:
    pass
