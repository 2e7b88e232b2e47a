"""Limits that a few events exceed."""

from typing import Any

SMALL: Any = {
    "handler_events_max": 16,
    "partition_events_max": 4,
    "read_events_max": 8,
    "completed_ahead_max": 8,
}
