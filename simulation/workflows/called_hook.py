"""The hook that generated programs call in place of some steps. It commits the same report."""

import json
from typing import Any

import trio

from simulation.workflows.case import CALLED, COMMITTED
from tremula import Decline, HookContext, Snooze, WithEffects, hook, publish


@hook(CALLED, partitions=2, retry_for="1d")
async def program_step(context: HookContext, given: Any) -> WithEffects[int]:
    case_id, name, takes_s = given
    token, seen, is_declined = json.loads(context.event.headers["attempt"])
    if takes_s == "inf":
        raise Snooze("500ms")
    await trio.sleep(float(takes_s))
    if is_declined:
        raise Decline("a planned failure")
    return WithEffects(token, [publish(COMMITTED, [name, token, seen], key=case_id)])
