"""How far consumer groups let retention go."""

import apsw

from pubsub.retention_rules import protected_groups


def floor_min(connection: apsw.Connection) -> int | None:
    """Return the lowest floor of all protected groups, or None."""
    return min((group.floor for group in protected_groups(connection)), default=None)
