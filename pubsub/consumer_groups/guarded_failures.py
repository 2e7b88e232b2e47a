"""Settle the calls and timers among the failed events of a checkpoint."""

from pubsub.apply import Apply
from pubsub.group_state import timer_table
from pubsub.group_state.group_tables import DeadLetter, Group, truncate_error
from pubsub.group_state.heirs import is_addressed_to
from tremula.events import calls
from tremula.events.addressing import CALLED, fired_revision


def needs_dead_letter(apply: Apply, group: Group, revision: int) -> bool:
    """Return whether the failure of an event may be stored. That of a call goes to its caller."""
    event = apply.event_at(revision)
    if event is None or event.topic != CALLED:
        return True
    return not is_addressed_to(apply.connection, event, group.name)


def settle_failure(apply: Apply, group: Group, failure: DeadLetter, *, is_skipped: bool) -> bool:
    """Give a failure to its caller, or record it for its timer.

    Return whether the event becomes a dead letter, which a call or an obsolete timer never does.
    """
    if apply.version < calls.SINCE:
        return not is_skipped
    connection = apply.connection
    event = apply.event_at(failure.revision)
    if event is None or not is_addressed_to(connection, event, group.name):
        return not is_skipped
    if event.topic == CALLED:
        error = truncate_error(failure.error).encode()
        apply.run(calls.FINISH_CALL, [event.revision, calls.FAILED, error, None])
        return False
    fired = fired_revision(event)
    if fired is None:
        return not is_skipped
    if is_skipped or timer_table.group_of_fired(connection, fired) is None:
        timer_table.delete_fired(connection, fired)
        return False
    timer_table.mark_dead(connection, group.id, failure.revision, fired)
    return True
