"""Parse the hooks that an external worker declares to a node.

A declaration has only the options of `@hook`. The code stays in the worker, so a declaration cannot
make the node run a command or read a file.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from graphlib import TopologicalSorter
from typing import Any, Final

import msgpack

from hooks.configuration import hook_groups
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.handlers import parse_handler
from hooks.configuration.relations import DECLARATION_KEYS, DECORATOR_KEYS, cycles_of_after
from hooks.configuration.terms import ExecutionMode, Scope
from hooks.limits import POLICY_BYTES_MAX, HookLimits
from hooks.replicated.handler_groups import WEBHOOK_PREFIX
from tremula.events.topics import did_you_mean
from tremula.limits.events import NAME_BYTES_MAX

_PLACED_BY_WORKERS: Final = "start the workers where the hook should run"
_NOT_A_JOB: Final = "return submit(...) from the hook, and define the job with @job"
_ONLY_ON_NODES: Final = {
    "scope": _PLACED_BY_WORKERS,
    "selector": _PLACED_BY_WORKERS,
    "execution_mode": _NOT_A_JOB,
    "queue": _NOT_A_JOB,
    "job": _NOT_A_JOB,
    "job_priority": _NOT_A_JOB,
}
"""The options that cannot apply to a worker, each with what to do instead."""
_DEFAULTS: Final = {"scope": Scope.CLUSTER, "execution_mode": ExecutionMode.DIRECT}


def parse_declaration(declared: Mapping[str, Any], limits: HookLimits) -> HandlerDefinition | str:
    """Return the handler for a hook's name, pattern and options, or what is wrong with them."""
    if len(msgpack.packb(declared)) > POLICY_BYTES_MAX:
        return f"its options are too large; the limit is {POLICY_BYTES_MAX} bytes"
    table = {key: value for key, value in declared.items() if value is not None}
    module = table.pop("defined_in", None)
    if module is not None and not (isinstance(module, str) and len(module) <= NAME_BYTES_MAX):
        return "defined_in: expected the name of a module"
    runs_on = None
    match table.pop("runs_on", None):
        case ["asyncio" | "trio" | None as loop, str(reason)] if len(reason) <= NAME_BYTES_MAX:
            runs_on = loop, reason
        case other if other is not None:
            return "runs_on: expected an event loop or nil, and a short reason"
    for key, value in table.items():
        if key not in DECLARATION_KEYS and key != hook_groups.FUNCTIONS:
            shown = str(key)[:NAME_BYTES_MAX]
            return f"{shown}: @hook has no such option{did_you_mean(shown, DECORATOR_KEYS)}"
        if key in _ONLY_ON_NODES and value != _DEFAULTS.get(key):
            return f"{key}: applies only to hooks on nodes; {_ONLY_ON_NODES[key]}"
    table |= {"type": HandlerType.IN_PROCESS.value, "handler_id": table.get("name")}
    is_group = hook_groups.is_group(table)
    handler, problems = parse_handler(
        table, limits=limits, is_decorated=True, is_group=is_group, is_protocol=True
    )
    if handler is None:
        return "; ".join(map(str, problems))
    if handler.name.startswith(WEBHOOK_PREFIX):
        return f'name: "{WEBHOOK_PREFIX}" is the prefix of webhooks'
    return replace(handler, defined_in=module, runs_on=runs_on)


def predecessors_first(handlers: Sequence[HandlerDefinition]) -> list[HandlerDefinition]:
    """Sort handlers so that each follows those in its `after`, unless it is part of a cycle."""
    by_name = {handler.name: handler for handler in handlers}
    circular = {name for cycle in cycles_of_after(handlers) for name in cycle}
    graph = {each.name: () if each.name in circular else each.after for each in handlers}
    return [by_name[name] for name in TopologicalSorter(graph).static_order() if name in by_name]
