"""Refuse the writes that need entry version 14 before an older cluster applies them.

Apply would only call them malformed, and its messages for older entries cannot change.
"""

from typing import Any, Final

from pubsub.group_state.effect_unit import operations_of, replace_operations
from tremula.limits.keys import OLDER_TRANSACTION_READS_MAX
from tremula.values import read_sets
from tremula.values.rejection import Rejection

SINCE: Final = 14


def refusal(name: Any, args: Any) -> Rejection | None:
    """Return why an older cluster cannot apply an operation, which may have any shape."""
    calls = [(name, args)]
    match name, args:
        case ("batch", [*branches]) | ("txn", [_, *branches]):
            items = (item for each in branches if type(each) is list for item in each)
            calls = [(item[0], item[1:]) for item in items if type(item) is list and item]
    for call in calls:
        if feature := _feature(*call):
            detail = f"{feature} is not available until all members of the cluster are upgraded"
            return Rejection("unknown_operation", detail)
    return None


def checked_unit(unit: Any) -> Any:
    """Return the effects of an event, or an operation that refuses them and no others."""
    try:
        for name, args in operations_of(unit):
            if problem := refusal(name, args):
                refused = [*unit]
                replace_operations(refused, [["hook.refuse", [problem.code, problem.detail]]])
                return refused
    except LookupError, TypeError, ValueError:
        pass  # apply rejects its shape
    return unit


def _feature(name: Any, args: Any) -> str | None:
    match name, args:
        case "put", [_, _, _, _, _, _]:
            return "keep_ttl"
        case "increment", [_, _, _, *_]:
            return "an increment with a TTL or lease"
        case (("timer.set" | "timer.cancel"), _):
            return "a timer"
        case read_sets.CHECK, [reads, *_]:
            if not read_sets.are_reads(reads, SINCE - 1) and read_sets.are_reads(reads):
                return f"a transaction with ranges or over {OLDER_TRANSACTION_READS_MAX} reads"
    return None
