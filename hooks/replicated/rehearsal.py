"""End the pause in which a cluster was restored for a rehearsal (`pubsub/history.py`)."""

from pubsub.apply import Apply


def resume(apply: Apply) -> bool:
    """Apply `backup.resume`, and return whether the cluster was paused."""
    connection = apply.connection
    connection.execute("UPDATE ancestors SET is_paused = 0 WHERE is_paused")
    if not connection.changes():
        return False
    # Hook services poll these counters.
    connection.execute("UPDATE hook_state SET changes = changes + 1")
    connection.execute("UPDATE group_state SET changes = changes + 1")
    return True
