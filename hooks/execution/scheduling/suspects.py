"""Events that may have killed their workers (docs/adr/0096). This module does no I/O.

When a worker is lost, any event that it was running may be the cause, so it becomes a *suspect*. A
suspect runs with no other event beside it. If `ALONE_MAX` workers are lost that way, it fails.
"""

from hooks.execution.events.partition import Item
from pubsub.group_state.worker_losses import ALONE_MAX
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome


def isolate(item: Item, losses: int) -> None:
    """Let an event run alone, or fail it. `losses` counts the workers lost while it ran alone."""
    item.is_suspect = True
    item.alone = True
    if losses < ALONE_MAX:
        item.attempt += losses
        return
    item.attempt += losses - 1  # the failure belongs to the last of those attempts
    error = (
        f"worker_lost: {losses} workers were lost while they ran only this event."
        " It may exhaust their memory"
    )
    item.failure = Failed(error, kind=FailureKind.CRASH, final=True)


def is_crash(outcome: Outcome) -> bool:
    """Return whether an outcome leaves its event under suspicion."""
    return isinstance(outcome, Failed) and outcome.kind is FailureKind.CRASH
