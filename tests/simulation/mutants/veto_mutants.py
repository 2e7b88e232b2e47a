"""Bugs planted into veto rules, at least one per guarantee of docs/reference/veto-rules.md."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
import trio

from cluster.core.machine.machine import Machine
from cluster.core.machine.operations import EACH
from cluster.core.machine.registry import OPERATIONS
from cluster.features.vetoes import evaluation as veto_evaluation
from cluster.features.vetoes import gate, proposed_changes, rule_calls, verdict_packing
from cluster.features.vetoes import operations as veto_operations
from cluster.features.vetoes.key_states import KeyStates
from cluster.features.vetoes.node_rules import NodeVetoRules, RequestReplyRunner
from cluster.features.vetoes.operations import REFUSE
from cluster.features.vetoes.proposed_changes import ProposedItem
from hooks.conditions.evaluation import Evaluation
from hooks.conditions.evaluator import Evaluator
from hooks.vetoes import rule as rule_module
from hooks.vetoes import state as rules
from hooks.vetoes.rule import Mode, OnFailure, Rule
from tests.simulation.mutants.mutant import Mutant, Plant, edit

VETOES = {"workloads": ("vetoes",)}
QUIET = {
    **VETOES,
    **{"faults": {"transfer": 1.0}, "membership_rate": 0.0, "compact_entries": 0},
    **{"safety_s": 2.0, "think_s": 0.05, "clients": 1},
}
"""A short run, for bugs that need no fault."""
LAGGING = {**QUIET, "faults": {"slow_link": 1.0}, "fault_rate": 2.0, "safety_s": 4.0}
FORBIDS, NO_CAUSE = "the veto rule .* forbids", "refused without cause|not active"


def a_new_leader_forgets_the_rules(patch: pytest.MonkeyPatch) -> None:
    """The state machine loses the rules with the first entry of a term."""
    elect = Machine._record_leader

    def forgetful(machine: Machine, term: int, items: list[Any]) -> list[Any]:
        machine._apply.gate = machine.states[veto_operations.RuleCache].active = None
        return elect(machine, term, items)

    patch.setattr(Machine, "_record_leader", forgetful)


def a_verdict_is_good_for_every_revision(patch: pytest.MonkeyPatch) -> None:
    """A verdict still counts after its key has changed."""
    patch.setattr(veto_operations, "_has_key_changed", lambda apply, key, revision: False)


def a_verdict_is_good_for_every_rule(patch: pytest.MonkeyPatch) -> None:
    """A verdict still counts after the rules have changed."""
    patch.setattr(veto_operations, "_is_outdated", lambda standing, version: not version)


def unevaluated_requests_pass(patch: pytest.MonkeyPatch) -> None:
    """A node that does not know a rule yet can write what the rule forbids."""
    patch.setattr(veto_operations, "may_apply", lambda *arguments: False)


def a_lagging_node_refuses_by_a_stale_key(patch: pytest.MonkeyPatch) -> None:
    """A refusal is proposed without the revision of its key."""
    wrapped = verdict_packing.wrap

    def without_key(request: Any, args: list[Any]) -> bytes:
        return wrapped(request, [args[0], [], *args[2:]] if args[3] == REFUSE else args)

    patch.setattr(verdict_packing, "wrap", without_key)


def a_lagging_node_refuses_by_a_stale_rule(patch: pytest.MonkeyPatch) -> None:
    """A refusal is proposed without the version of the rules."""
    wrapped = verdict_packing.wrap

    def without_version(request: Any, args: list[Any]) -> bytes:
        return wrapped(request, [None, *args[1:]] if args[3] == REFUSE and args[0] else args)

    patch.setattr(verdict_packing, "wrap", without_version)


def _overlooks(what: str, is_hidden: Callable[[str, int, ProposedItem], bool]) -> Plant:
    """Hide items from the rules, by the name of their request and their position in it."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        items_of = gate.items_of

        def some(name: str, args: list[Any], machine: Machine) -> Iterator[ProposedItem]:
            found = enumerate(items_of(name, args, machine))
            return (item for index, item in found if not is_hidden(name, index, item))

        patch.setattr(gate, "items_of", some)

    plant.__name__ = f"rules_overlook_{what}"
    return plant


def _misreads(what: str, change: Callable[[Rule], dict[str, Any]]) -> Plant:
    """Load the rules with some fields changed."""

    def plant(patch: pytest.MonkeyPatch) -> None:
        unpacked = rules._unpacked
        patch.setattr(
            rules, "_unpacked", lambda packed: replace(rule := unpacked(packed), **change(rule))
        )

    plant.__name__ = f"rules_ignore_{what}"
    return plant


def schedules_and_members_pass(patch: pytest.MonkeyPatch) -> None:
    """Requests that are not operations of the log are not evaluated."""

    async def nothing(*arguments: object) -> None:
        pass

    patch.setattr(gate.VetoGate, "evaluate_action", nothing)


def a_request_does_not_see_its_own_writes(patch: pytest.MonkeyPatch) -> None:
    """A request can create the same key twice."""
    patch.setattr(KeyStates, "link_earlier_changes", lambda keys, items: iter(()))


def refused_effects_are_done(patch: pytest.MonkeyPatch) -> None:
    """Effects are applied although a rule refused them."""
    patch.setattr(verdict_packing, "replace_operations", lambda unit, operations: None)


def a_costly_condition_is_true(patch: pytest.MonkeyPatch) -> None:
    """The result of the evaluation worker is replaced by true."""

    async def true(evaluator: Evaluator, evaluation: Evaluation) -> None:
        evaluation.result = True

    patch.setattr(Evaluator, "evaluate", true)


def a_node_keeps_its_first_rules(patch: pytest.MonkeyPatch) -> None:
    """A changed condition stays compiled under the rule's name."""
    compiled: dict[str, Any] = {}
    make = veto_evaluation._Condition
    patch.setattr(
        veto_evaluation, "_Condition", lambda rule: compiled.setdefault(rule.name, make(rule))
    )


def a_disabled_rule_stays_active(patch: pytest.MonkeyPatch) -> None:
    """A disabled rule applies until another change reloads the rules."""
    unnoticed = OPERATIONS["veto.disable"]._replace(function=rules.disable)
    patch.setitem(OPERATIONS, "veto.disable", unnoticed)


def a_node_writes_before_its_rules_are_declared(patch: pytest.MonkeyPatch) -> None:
    """A node declares its rules two seconds after it has started to serve."""
    declare = NodeVetoRules._declare

    async def late(own: NodeVetoRules) -> float:
        own.has_undeclared = False
        own._gate.refresh()
        await trio.sleep(2)
        return await declare(own)

    patch.setattr(NodeVetoRules, "_declare", late)


def internal_keys_are_refused(patch: pytest.MonkeyPatch) -> None:
    """Rules see the keys below tremula/."""
    patch.setattr(rule_module, "INTERNAL_KEY_PREFIX", "nothing/")


def handlers_are_refused(patch: pytest.MonkeyPatch) -> None:
    """Rules also apply to the clients of handlers."""
    patch.setattr(gate.VetoGate, "submit_for_handler", gate.VetoGate.submit)


def a_rewritten_value_is_not_written(patch: pytest.MonkeyPatch) -> None:
    """The value that a transform returns is ignored."""
    patch.setattr(rule_calls, "_apply_rewrite", lambda item, effects: None)


def an_override_leaves_no_event(patch: pytest.MonkeyPatch) -> None:
    """The override is logged under another topic."""
    patch.setattr(veto_operations, "VETO_OVERRIDDEN", "overridden")


def warnings_are_not_counted(patch: pytest.MonkeyPatch) -> None:
    """The objections of rules in warn and audit mode are not counted."""
    patch.setattr(rules, "record_objections", lambda apply, notes: None)


def each_refusal_is_an_event(patch: pytest.MonkeyPatch) -> None:
    """The events of a rule are not rate-limited."""
    patch.setattr(rules, "VETO_EVENT_INTERVAL_MS", 0)


def _quiet(plant: Plant, by: str = FORBIDS) -> Mutant:
    return Mutant(plant, by, pinned=QUIET)


VETO_MUTANTS = [
    Mutant(a_new_leader_forgets_the_rules, FORBIDS, pinned=VETOES),
    Mutant(a_lagging_node_refuses_by_a_stale_key, "refused without cause", pinned=LAGGING),
    _quiet(a_lagging_node_refuses_by_a_stale_rule, "not active"),
    _quiet(a_verdict_is_good_for_every_rule, f"{FORBIDS}|{NO_CAUSE}"),
    _quiet(unevaluated_requests_pass),
    _quiet(a_verdict_is_good_for_every_revision, f"{FORBIDS}|{NO_CAUSE}"),
    _quiet(_overlooks("the_else_branch", lambda _, __, item: (item.branch or (0, 0))[1] == 1)),
    _quiet(_overlooks("the_rest_of_a_batch", lambda name, at, _: "batch" in name and at > 0)),
    _quiet(_overlooks("the_rest_of_a_series", lambda name, at, _: name == EACH and at > 0)),
    _quiet(_overlooks("later_effects", lambda _, __, item: item.unit > 0)),
    _quiet(_overlooks("deletes", lambda _, __, item: item.operation == "delete")),
    _quiet(_overlooks("jobs", lambda _, __, item: item.operation == "job")),
    _quiet(_overlooks("replies", lambda name, _, __: name == "respond")),
    _quiet(
        _overlooks("delayed_events", lambda name, _, __: name == "publish_later"),
        f"{FORBIDS}|counts",
    ),
    _quiet(
        _misreads("their_keys", lambda rule: {"keys": rule.keys and "veto/"}), "wrongly|without"
    ),
    _quiet(_misreads("their_mode", lambda _: {"mode": Mode.ENFORCE}), "reported wrongly"),
    _quiet(_misreads("allow", lambda _: {"on_failure": OnFailure.REFUSE}), NO_CAUSE),
    _quiet(_misreads("failures", lambda _: {"on_failure": OnFailure.ALLOW})),
    _quiet(_misreads("their_priority", lambda _: {"priority": 0}), NO_CAUSE),
    _quiet(schedules_and_members_pass),
    _quiet(a_request_does_not_see_its_own_writes, f"{FORBIDS}|{NO_CAUSE}"),
    _quiet(refused_effects_are_done),
    _quiet(a_costly_condition_is_true, f"{FORBIDS}|{NO_CAUSE}"),
    _quiet(a_node_keeps_its_first_rules, f"{FORBIDS}|{NO_CAUSE}"),
    _quiet(a_disabled_rule_stays_active, NO_CAUSE),
    _quiet(a_node_writes_before_its_rules_are_declared, f"{FORBIDS}|an older version"),
    _quiet(internal_keys_are_refused, "refused without cause|reported wrongly"),
    _quiet(handlers_are_refused, "Vetoes are done|job of a node"),
    _quiet(a_rewritten_value_is_not_written, f"differs from the transformed|{FORBIDS}"),
    _quiet(an_override_leaves_no_event, "an override has no event"),
    _quiet(warnings_are_not_counted, "the veto rule .* counts"),
    _quiet(each_refusal_is_an_event, "reported twice"),
    _quiet(
        edit("an_older_file_wins", rules._add_source, "rule.version < version or ", ""),
        "the version of the veto rule",
    ),
    _quiet(edit("an_older_request_wins", rules.define, "< version", "< 0"), "an older version"),
    _quiet(edit("any_reply_allows", RequestReplyRunner.execute, "if reason else", "if False else")),
    _quiet(
        edit("a_job_has_no_queue", proposed_changes._job, "(name, item.", "(name, '' and item."),
        NO_CAUSE,
    ),
]
