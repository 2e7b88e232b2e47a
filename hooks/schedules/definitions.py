"""Compare the definitions of schedules, and validate the arguments of their operations."""

from typing import Any

from pubsub.group_state.effect_unit import validate_operations
from pubsub.jobs import no_defaults
from tremula.values.arguments import is_count


def with_marks(definition: dict[str, Any]) -> dict[str, Any]:
    """Return a definition whose jobs get no registered options; see `no_defaults`."""
    if validate_operations(definition["effects"]):
        return definition
    effects = [[name, no_defaults.marked(name, args)] for name, args in definition["effects"]]
    return {**definition, "effects": effects}


def is_identical(old: dict[str, Any], new: dict[str, Any], ignores_start: bool) -> bool:
    """Compare definitions, disregarding explicit defaults and the order of excluded days."""

    def canonical(definition: dict[str, Any]) -> dict[str, Any]:
        timing = definition.get("timing")
        if isinstance(timing, dict):
            days = timing.get("excluded", [])
            if isinstance(days, list) and all(isinstance(day, str) for day in days):
                timing = {**timing, "excluded": set(days)}
            if ignores_start:
                timing = {**timing, "from_ms": None}
        return {"missed": "latest", **definition, "timing": timing}

    return canonical(old) == canonical(new)


def has_same_timing(old: dict[str, Any], new: dict[str, Any], ignores_start: bool = False) -> bool:
    """Compare only the timings of two definitions."""
    return is_identical({"timing": old.get("timing")}, {"timing": new.get("timing")}, ignores_start)


def is_definition(value: Any) -> bool:
    return (
        isinstance(value, dict)
        and all(isinstance(name, str) for name in value)
        and "effects" in value
        and are_times(value.get("times"), value.get("pause_after"))
    )


def are_times(*times: Any) -> bool:
    return all(time is None or is_count(time) for time in times)


def is_move(value: Any) -> bool:
    match value:
        case [str(), slot_ms, new_slot_ms, due_ms, local_ms]:
            return all(map(is_count, (slot_ms, new_slot_ms, due_ms))) and are_times(local_ms)
    return False


def is_firing(value: Any) -> bool:
    match value:
        case [str(), slot_ms, fires_ms, skipped, next_ms, due_ms, local_ms]:
            times = (fires_ms, next_ms, due_ms, local_ms)
            return is_count(slot_ms) and is_count(skipped) and are_times(*times)
    return False
