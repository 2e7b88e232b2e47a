"""Veto rules on a node: their permissions, the write gate, and the rules of the node's file."""

from functools import partial
from typing import Final

from cluster.core.config.models import NodeConfig
from cluster.core.metrics.registry import Sampled, Values
from cluster.core.node.node import Node, Stage
from cluster.core.node.plugin import NodePlugin
from cluster.core.node.replica import Replica
from cluster.core.server import Server
from cluster.features.vetoes.gate import VetoGate
from cluster.features.vetoes.node_rules import NodeVetoRules
from cluster.features.vetoes.own_outcomes import submit_own
from cluster.features.vetoes.permissions import RULES
from hooks.conditions.evaluator import Evaluator, find_schema_problem
from hooks.configuration.terms import Problem
from hooks.vetoes import state as veto_state

_METRICS: Final = {
    "tremula_veto_objections_total": Sampled(
        "Objections of a veto rule in the whole cluster: `refused`, or `passed` if the rule is not "
        "enforced.",
        ("rule", "outcome"),
    ),
}


def _objections(replica: Replica) -> Values:
    return {
        (status.rule.name, outcome): count
        for status in veto_state.listing(replica.machine.connection)
        for outcome, count in (("refused", status.refused), ("passed", status.passed))
    }


async def _schema_problems(evaluator: Evaluator, config: NodeConfig) -> list[Problem]:
    return [
        Problem(("hooks", "veto", index, "schema"), problem)
        for index, veto in enumerate(config.hooks.vetoes)
        if veto.rule.schema and (problem := await find_schema_problem(evaluator, veto.rule.schema))
    ]


def _extend_server(server: Server) -> None:
    gate = VetoGate(server.node, server.start_task, server.callers.flush, server.contain_fault)
    server.gate = server.components.add(gate)
    server.on_start.append(gate.refresh)
    server.on_metadata.append(gate.refresh)


def _install(node: Node) -> None:
    assert node.server is not None, "the node has a state"
    hooks, gate = node.hooks, node.components[VetoGate]
    rules = NodeVetoRules(node.replica, hooks.runtime, hooks.evaluator, node.client, gate, node.log)
    gate.own = node.components.add(rules)
    node.client.start = partial(submit_own, node.replica, gate)
    hooks.reload.validators.append(partial(_schema_problems, hooks.evaluator))
    hooks.reload.on_reloaded.append(rules.recheck)
    node.tasks[Stage.HOOKS].append(partial(rules.run, node.server.replies))
    node.metrics.sample("tremula_veto_objections_total", partial(_objections, node.replica))
    node.checks.append(rules.findings)


PLUGIN: Final = NodePlugin(
    access=RULES, metrics=_METRICS, extend_server=_extend_server, install=_install
)
