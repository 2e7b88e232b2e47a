"""Derive the explanation of a cancellation or a retry from the result of `job.preview`."""

from collections.abc import Mapping
from typing import Any, Final

TIMEOUT_MS: Final = 3_000  # of a preview; the command continues without it
CANCELLED_STATES: Final = ("scheduled", "ready", "held", "running")
RETRIED_STATES: Final = ("scheduled", "dead")


def explain_cancel(preview: Mapping[str, Any], *, children: bool) -> dict[str, Any]:
    """Return the fields that say what a cancellation leaves. Empty ones are omitted."""
    below = preview["continuing"]
    fields = {
        "unchanged": _unchanged(preview, CANCELLED_STATES),
        "cancelled_children" if children else "continuing": (
            (below["jobs"] or below["calls_of"]) and below
        ),
    }
    return {name: value for name, value in fields.items() if value}


def explain_retry(preview: Mapping[str, Any], *, force: bool) -> dict[str, Any]:
    """Return the fields that say which jobs a retry does not start. Empty ones are omitted."""
    fields = {
        "unchanged": _unchanged(preview, RETRIED_STATES),
        "needs_force": not force and preview["needs_force"],
        "paused_queues": preview["paused_queues"],
    }
    return {name: value for name, value in fields.items() if value}


def _unchanged(preview: Mapping[str, Any], changed: tuple[str, ...]) -> dict[str, list[int]]:
    return {state: ids for state, ids in preview["states"].items() if state not in changed}
