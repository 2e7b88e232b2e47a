"""The operation by which a member declares a schedule of its configuration files."""

from typing import Any

from cluster.core.machine.apply_context import ApplyContext
from hooks.schedules import file_state
from tremula.values.rejection import Rejection


def declare(apply: ApplyContext, node: Any, *declaration: Any) -> str | Rejection:
    """`schedule.declare [node, name, definition, slot_ms, due_ms, shown_ms]`."""
    return apply.reject_non_member(node) or file_state.declare(apply, node, *declaration)
