"""Requests that set and list veto rules."""

import json
from typing import Any, Final

import msgpack

from cluster.core.node.node import Node
from cluster.core.server.context import ReadContext
from cluster.features.vetoes.node_rules import NodeVetoRules
from hooks.conditions.evaluator import find_schema_problem
from hooks.configuration.vetoes import KEYS, parse_veto
from hooks.vetoes import state as veto_state
from tremula.errors import Malformed

RULE_REQUEST_BYTES_MAX: Final = 32 << 10  # checked before parsing; above every valid rule


async def set_rule(node: Node, principal: str, table: dict[str, Any]) -> object:
    """`veto.set [rule]`, with the keys of a `[[hooks.veto]]` table -> whether it changed."""
    if len(table) > len(KEYS):
        raise Malformed(f"a veto rule has at most {len(KEYS)} keys, got {len(table)}")
    if (size := len(msgpack.packb(table))) > RULE_REQUEST_BYTES_MAX:
        raise Malformed(f"the rule has {size:,} bytes; at most {RULE_REQUEST_BYTES_MAX:,}")
    declared, problems = parse_veto(table, is_protocol=True)
    if declared is None:
        raise Malformed("; ".join(map(str, problems)))
    if declared.code is not None:
        raise Malformed("code comes from the file of a node: a request can set a condition only")
    node.components[NodeVetoRules].check_condition(declared.rule)
    schema = declared.rule.schema
    if schema and (problem := await find_schema_problem(node.hooks.evaluator, schema)):
        raise Malformed(f"schema: {problem}")
    return await node.client.submit_as(principal, "veto.define", [declared.rule.as_map()])


def veto_rules(context: ReadContext) -> object:
    """`veto.list` -> maps, by name."""
    machine = context.machine
    return [
        {
            **status.rule.as_dict(),
            "schema": json.loads(status.rule.schema or "null"),
            "enabled": status.enabled,
            "refused": status.refused,
            "passed": status.passed,
            "last": (last := status.last)
            and {
                "operation": last.operation,
                "about": last.about,
                "reason": last.reason,
                "time_ms": machine.to_wall_ms(last.steady_ms),
            },
            "nodes": [node for node in status.nodes if node != veto_state.BY_REQUEST],
            "by_request": veto_state.BY_REQUEST in status.nodes,
            "differing": [node or "a request" for node in status.differing],
        }
        for status in veto_state.listing(machine.connection)
    ]
