"""Events that may have killed their workers (docs/adr/0096). This module does no I/O.

When a worker is lost, any event that it was running may be the cause, so it becomes a *suspect*. A
suspect runs with no other event beside it. If `ALONE_MAX` workers are lost that way, it fails.

An event that blocks its key is *suspended* instead: it gets no attempt until a deploy or an
operator. So is one that keeps crashing the process in which it runs.
"""

from hooks.execution.events.partition import Item
from pubsub.group_state.worker_losses import ALONE_MAX
from tremula.jobs.backoff import STUCK_FAILURES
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


def count_crash(item: Item, outcome: Failed) -> None:
    """Note a failure of an event that blocks its key."""
    if is_crash(outcome):
        item.crashes = STUCK_FAILURES if outcome.final else item.crashes + 1
    elif item.crashes:
        item.crashes = 0


def is_suspended(item: Item) -> bool:
    """Return whether an event that blocks its key must get no further attempt."""
    return item.crashes >= STUCK_FAILURES


def resume(item: Item) -> None:
    """Give a suspended event one more attempt."""
    if is_suspended(item):
        item.crashes = STUCK_FAILURES - 1
    if item.failure is not None and is_crash(item.failure):
        item.failure = None
