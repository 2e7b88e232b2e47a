"""Parse the arguments of `hook.register`, which list a node's handlers.

Only the policy fields that the state machine needs are validated. The rest are for the nodes, so a
release can add policy fields without a new version of the operation.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgpack

from hooks.configuration import hook_groups
from hooks.configuration.definition import NODE_SEPARATOR, group_name
from hooks.limits import HOOKS_MAX, POLICY_BYTES_MAX, POLICY_DEPTH_MAX, PROBLEM_BYTES_MAX
from tremula.events.topics import validate_joined_patterns, validate_name, validate_pattern
from tremula.limits.events import INTEGER_MAX, PARTITIONS_MAX
from tremula.values.rejection import Rejection


class ReportedHandler(NamedTuple):
    """One item of a node's list."""

    name: str  # the handler, or the item that the node could not load
    policy: dict[str, Any] | None  # with sorted keys; None if the node does not know it
    packed: bytes | None  # the policy as msgpack
    enabled: bool  # the initial state of a new handler
    problem: str | None  # why it does not run on the node


def parse(handlers: Any) -> list[ReportedHandler] | Rejection:
    """Parse a node's list of handlers (see `registering.register`)."""
    if not isinstance(handlers, list | tuple) or len(handlers) > HOOKS_MAX:
        return Rejection("malformed", f"handlers: expected a list of at most {HOOKS_MAX} items")
    reported: dict[str, ReportedHandler] = {}
    for item in handlers:
        parsed = _parse_item(item)
        if isinstance(parsed, Rejection):
            return parsed
        if parsed.name in reported:
            return Rejection("malformed", f'handler "{parsed.name}" is listed twice')
        reported[parsed.name] = parsed
    return list(reported.values())


def _parse_item(item: Any) -> ReportedHandler | Rejection:
    if not isinstance(item, list | tuple) or len(item) != 3:
        return Rejection("malformed", "a handler is [policy, enabled, problem]")
    policy, enabled, problem = item
    if type(enabled) is not bool or not (problem is None or isinstance(problem, str)):
        return Rejection("malformed", "enabled must be a boolean, and problem a string or nil")
    if isinstance(problem, str):
        problem = problem.encode("utf-8", "replace")[:PROBLEM_BYTES_MAX].decode("utf-8", "ignore")
    if isinstance(policy, str):
        # The name of a handler, or a file path, which may contain spaces.
        if not problem or not 0 < len(policy.encode("utf-8", "replace")) <= PROBLEM_BYTES_MAX:
            return Rejection(
                "malformed", f"expected a name of at most {PROBLEM_BYTES_MAX} bytes and a problem"
            )
        return ReportedHandler(policy, None, None, enabled, problem)
    if not isinstance(policy, dict) or not is_plain(policy, POLICY_DEPTH_MAX):
        return Rejection("malformed", "policy: expected a map of strings, numbers, lists and maps")
    ordered = _with_sorted_keys(policy)
    packed = msgpack.packb(ordered)
    if len(packed) > POLICY_BYTES_MAX:
        return Rejection("limit_exceeded", f"policy: at most {POLICY_BYTES_MAX} bytes")
    error = _policy_problem(ordered)
    if error:
        return Rejection("malformed", error)
    return ReportedHandler(ordered["name"], ordered, packed, enabled, problem)


def _policy_problem(policy: Mapping[str, Any]) -> str | None:
    """Return what is wrong with the fields that the state machine uses, or None."""
    name, partitions = policy.get("name"), policy.get("partitions")
    validate = validate_joined_patterns if hook_groups.is_group(policy) else validate_pattern
    error = _name_problem(name) or validate(policy.get("pattern"))
    if error:
        return error
    version = policy.get("version")
    if type(version) is not int or not 0 <= version <= INTEGER_MAX:
        return f'handler "{name}": version: expected a non-negative integer'
    if type(partitions) is not int or not 1 <= partitions <= PARTITIONS_MAX:
        return f'handler "{name}": partitions: expected 1 to {PARTITIONS_MAX}'
    if not isinstance(policy.get("scope"), str) or not isinstance(policy.get("type"), str):
        return f'handler "{name}": scope and type must be strings'
    functions = policy.get(hook_groups.FUNCTIONS, [])
    if not isinstance(functions, list) or not all(map(hook_groups.is_function, functions)):
        return f'handler "{name}": functions: expected a list of [pattern, name]'
    return None


def _name_problem(name: Any) -> str | None:
    error = validate_name(name, "handler")
    if error is None and (NODE_SEPARATOR in name or validate_name(group_name(name), "handler")):
        return f'handler: the name is too long or contains "{NODE_SEPARATOR}"'
    return error


def is_plain(value: Any, depth: int) -> bool:
    """Return whether a policy may contain `value`, and it is shallow enough to pack again."""
    if isinstance(value, list | tuple):
        return depth > 0 and all(is_plain(item, depth - 1) for item in value)
    if isinstance(value, dict):
        return depth > 0 and all(
            isinstance(key, str) and is_plain(item, depth - 1) for key, item in value.items()
        )
    return value is None or type(value) in (bool, int, str)


def _with_sorted_keys(value: Any) -> Any:
    """Sort the keys of all maps in `value`, so that equal policies pack to equal bytes."""
    if isinstance(value, dict):
        return {key: _with_sorted_keys(value[key]) for key in sorted(value)}
    if isinstance(value, list | tuple):
        return [_with_sorted_keys(item) for item in value]
    return value
