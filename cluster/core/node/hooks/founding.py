"""Recognize the nodes that form a new cluster, whose handlers start at the beginning of its log.

No handler can be registered before the first election, so one that started at the end of the log
would miss the events of the cluster's own start.
"""

from itertools import dropwhile
from typing import Final

import apsw

from hooks.limits import HOOKS_MAX
from pubsub import log
from tremula.events.event import (
    CLUSTER_LEADER_ELECTED,
    HOOK_LOAD_FAILED,
    HOOK_REGISTERED,
    SYSTEM_HEALTH_CHANGED,
    SYSTEM_NODE_STARTED,
    SYSTEM_TOPICS,
)
from tremula.limits.events import READ_BYTES_MAX

_EVENTS_MAX: Final = 2 * HOOKS_MAX  # each registration is an event
_STARTED: Final = SYSTEM_TOPICS[SYSTEM_NODE_STARTED]
_START_UP_TOPICS: Final = frozenset(
    SYSTEM_TOPICS[code]
    for code in (CLUSTER_LEADER_ELECTED, HOOK_LOAD_FAILED, HOOK_REGISTERED, SYSTEM_HEALTH_CHANGED)
)


def is_founding(connection: apsw.Connection, node: str) -> bool:
    """Return whether this is a node's first start, in a cluster that has no history yet.

    History is whatever follows the first start of any node, except the start-up of the others.
    """
    last = log.last_revision(connection)
    if last > _EVENTS_MAX:
        return False
    events = log.read(connection, 1, _EVENTS_MAX, READ_BYTES_MAX)
    return len(events) == last and all(
        event.data[0] != node if event.topic == _STARTED else event.topic in _START_UP_TOPICS
        for event in dropwhile(lambda event: event.topic != _STARTED, events)
    )
