"""The messages of `hooks.attach` and `hooks.report` that concern a worker's session.

Attempts and outcomes use the messages of tremula/runtime/runner/protocol.py. Each side ignores
kinds and trailing fields that it does not know. docs/reference/protocol.md is the specification.
"""

from typing import Final, Literal, NamedTuple

# From the node to the worker:
ATTACHED: Final = "attached"  # heartbeat_ms, refusals, limits
READY: Final = "ready"
STANDBY: Final = "standby"  # handler, reason or nil
LEASE: Final = "lease"  # stamp, lease_ms
WARNING: Final = "warning"  # handler, text
ADOPTED: Final = "adopted"  # handler
RECALL: Final = "recall"  # handler
WAITS: Final = "waits"  # handler, revision, token, next attempt, "retry" or "snooze", delay_ms
VALUES: Final = "values"  # read id, a value or nil for each key, expiring keys; or read id, nil
GAVE_UP: Final = "gave_up"  # handler, revision, error, and one of:
DEAD, SKIPPED, KEY_RETRIED = "dead", "skipped", "key_retried"

# From the worker to the node:
HEARTBEAT: Final = "heartbeat"  # stamp, awaits_shutdown
BEGUN: Final = "begun"
STALLED: Final = "stalled"  # handlers
DRAIN: Final = "drain"
READ: Final = "read"  # read id, keys, is_local
HAZARD: Final = "hazard"  # handler, function, kind, message

Reason = Literal["invalid", "forbidden", "on_nodes", "owned", "conflict", "limit_exceeded"]


class HookRefusal(NamedTuple):
    """Why a node has not accepted one of a worker's hooks."""

    name: str
    reason: Reason
    text: str
