"""Declare the veto rules of a node's configuration file to the cluster, and run their code.

A *veto rule* can refuse a write. Rules are replicated, so that every node enforces them. To
*declare* them is to propose this file's list with `veto.declare`, at the start and after each
reload.

Until the cluster has the rules, this node accepts no writes (`has_undeclared`), so a rule in a file
applies from the first write on.

`NodeVetoRules` is also the gate's access to rules with code, which it calls through `RuleCaller`. A
rule with `ask` has no local code: `RequestReplyRunner` sends the write to a topic's subscribers.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import trio

from cluster.core.node.local_client import LocalClient
from cluster.core.node.replica import Replica
from cluster.core.server.request_reply import ReplyWaiters
from cluster.core.system.findings import Finding
from cluster.core.system.logs import NodeLog
from cluster.features.vetoes.evaluation import Rules, VetoVerdict
from cluster.features.vetoes.gate import OwnRules, VetoGate
from cluster.features.vetoes.operations import WITH_VERDICT, RuleCache
from cluster.features.vetoes.rule_calls import RuleCaller
from cluster.features.vetoes.unchecked_schedules import report_unchecked_schedules
from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import Runner
from hooks.conditions import condition
from hooks.conditions.evaluator import Evaluator
from hooks.execution.runtime import HookRuntime
from hooks.ports import Unavailable
from hooks.vetoes import state as veto_state
from hooks.vetoes.rule import DEFINING_FIELDS, Rule, question_header
from tremula.errors import Malformed
from tremula.runtime.api.delivery import JSON_TYPE
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Succeeded
from tremula.values import exact_json
from tremula.values.rejection import Rejection

BACKOFF_S: Final = 0.5
EXPIRY_MARGIN_MS: Final = 1_000  # extra time for the cluster to expire the request
JOINING_PAUSE_S: Final = 5.0
"""Until this node is a member, writes proceed without the rules."""


class NodeVetoRules(OwnRules):
    """The rules of this node's configuration file. Call `recheck` after a reload."""

    def __init__(
        self,
        replica: Replica,
        runtime: HookRuntime,
        evaluator: Evaluator,
        client: LocalClient,
        gate: VetoGate,
        log: NodeLog,
    ) -> None:
        self.evaluator = evaluator
        self._replica = replica
        self._runtime = runtime
        self._client = client
        self._log = log
        self._gate = gate
        self._requested = trio.Event()
        self._rule_caller: RuleCaller | None = None
        self._problem = ""  # why the cluster does not have these rules
        self._warnings: dict[str | None, str | None] = {}  # by condition
        self._rules_changed = trio.Event()

    async def run(self, replies: ReplyWaiters) -> None:
        """Keep the rules declared until cancelled."""
        async with trio.open_nursery() as nursery:
            self._rule_caller = RuleCaller(
                self._runtime,
                lambda: self._replica.machine,
                nursery,
                self._log,
                lambda topic: RequestReplyRunner(self._client, replies, topic, self._version()),
            )
            self.has_undeclared = self._cluster_lacks_rule()
            nursery.start_soon(self._warn_about_new_rules)
            while True:
                pause_s = await self._declare()
                self._gate.refresh()
                with trio.move_on_after(pause_s):
                    await self._requested.wait()
                self._requested = trio.Event()

    def recheck(self) -> None:
        """Check the configuration again, because it may have changed."""
        self.has_undeclared = self._cluster_lacks_rule()
        self._gate.refresh()
        self._requested.set()

    def note_rules_changed(self) -> None:
        """Wake the task that warns about new rules. The gate calls this after a change."""
        self._rules_changed.set()

    async def call_rules(
        self, rules: Rules, verdict: VetoVerdict, *, transforms: bool = False
    ) -> None:
        """Call the rules' code within its time limits, and record the results in `verdict`."""
        assert self._rule_caller is not None, "the client port opens later"
        await self._rule_caller.call_rules(rules, verdict, transforms=transforms)

    def findings(self) -> Iterator[Finding]:
        """Yield the rules that are unsupported, lack their code here, or differ in this file."""
        if self._replica.storage is None:
            return
        if self._problem:
            yield Finding("veto", "problem", f"this node's rules are not active: {self._problem}")
        own = {veto.rule.name: veto for veto in self._runtime.config.vetoes}
        for status in veto_state.listing(self._replica.machine.connection):
            rule = status.rule
            if warning := self._warnings.get(rule.require):
                yield Finding("veto", "warning", f"{rule.name}: {warning}", "Correct the rule.")
            if rule.type not in DEFINING_FIELDS and (
                rule.name not in own or own[rule.name].code is None
            ):
                text = f"this node lacks the code of {rule.name}: the rule fails here"
                yield Finding(
                    "veto", "warning", text, "Put the rule into this node's file as well."
                )
            elif self._replica.name in status.differing:
                text = f"this node's file differs from the active rule {rule.name}"
                yield Finding("veto", "warning", text, "Use the same rule in all files.")

    def check_condition(self, rule: Rule) -> None:
        """Raise Malformed if a rule's condition is unsupported, unless the rule already has it."""
        active = {each.name: each.require for each in self._active()}
        is_new = rule.require is not None and rule.require != active.get(rule.name)
        if is_new and (problem := condition.problem(str(rule.require))):
            raise Malformed(f"require: {problem}")

    @property
    def covers_handlers(self) -> bool:
        """Whether a rule in this node's file also checks the writes of handlers."""
        return any(veto.rule.covers_handlers for veto in self._runtime.config.vetoes)

    def _version(self) -> int:
        active = self._replica.machine.states[RuleCache].active
        return active.version if active else 0

    def _active(self) -> Sequence[Rule]:
        active = self._replica.machine.states[RuleCache].active
        return active.rules if active else ()

    async def _warn_about_new_rules(self) -> None:
        """As a rule becomes active, warn of an unsupported condition and of unchecked schedules."""
        rules = self._active()
        while True:
            previous, rules = rules, self._active()
            added = [rule for rule in rules if rule not in previous]
            await report_unchecked_schedules(self._replica, added, self._log)
            known, self._warnings = self._warnings, {}
            for rule in self._active():
                self._warnings[rule.require] = warning = condition.load_warning(rule.require)
                if warning and rule.require not in known:
                    self._log.warning("invalid veto rule", rule=rule.name, reason=warning)
                await trio.lowlevel.checkpoint()
            await self._rules_changed.wait()
            self._rules_changed = trio.Event()

    def _configured(self) -> list[dict[str, Any]]:
        config = self._runtime.config
        return [veto.rule.as_map() for veto in config.vetoes] if config.enabled else []

    def _compare_with_cluster(self) -> tuple[bool, bool]:
        """Return whether the cluster lacks a rule of this file, and whether the counts differ."""
        known = veto_state.declared(self._replica.machine.connection, self._replica.name)
        wanted = self._configured()
        return any(rule not in known for rule in wanted), len(known) != len(wanted)

    def _cluster_lacks_rule(self) -> bool:
        return self._compare_with_cluster()[0]

    async def _declare(self) -> float:
        """Declare the rules if they have changed, and return the seconds until the next check."""
        if not any(self._compare_with_cluster()):
            self.has_undeclared = False
            return float("inf")
        try:
            verdict = await self._client.submit(
                "veto.declare", [self._replica.name, self._configured()]
            )
        except Unavailable:
            return BACKOFF_S
        if not isinstance(verdict, Rejection):
            self.has_undeclared, self._problem = self._cluster_lacks_rule(), ""
            for name in verdict:
                self._log.warning("another veto rule of this name is active", rule=name)
            return BACKOFF_S if self.has_undeclared else float("inf")
        if self._problem != verdict.detail:
            self._log.error("veto rules refused", reason=verdict.detail)
        self.has_undeclared, self._problem = False, verdict.detail
        return JOINING_PAUSE_S if verdict.code == "unknown_member" else float("inf")


class RequestReplyRunner(Runner):
    """Sends a rule's event as a request to a topic.

    An empty reply allows the change, and any other reply is the reason for refusing it.
    """

    def __init__(
        self, client: LocalClient, replies: ReplyWaiters, topic: str, rules_version: int
    ) -> None:
        self._rules_version = rules_version
        self._client = client
        self._replies = replies
        self._topic = topic

    async def execute(self, attempt: Attempt) -> Outcome:
        """Publish the attempt's event as a request, which veto rules do not apply to."""
        timeout_ms = attempt.handler.timeout_ms
        body = exact_json.dumps(attempt.delivery.exact_cloud_event(attempt.cluster_id)).encode()
        event = attempt.delivery.event
        headers = dict([question_header((event.is_system and event.key) or event.topic)])
        request = [self._topic, None, body, JSON_TYPE, headers, None, timeout_ms]
        # If the rules change meanwhile, the write in question is evaluated again.
        # The empty verdict (no keys read, no objections) lets this request pass the rules.
        allowed = [self._rules_version, [], [], "emit", request]
        request_id = await self._client.submit(WITH_VERDICT, allowed)
        if isinstance(request_id, Rejection):
            return Failed(str(request_id))
        principal = self._client.principal
        reply = await self._replies.wait(request_id, principal, timeout_ms + EXPIRY_MARGIN_MS)
        if not reply:
            return Failed(f"no reply on {self._topic}", kind=FailureKind.TIMEOUT)
        await self._client.propose("reply.forget", [request_id], actor=principal)
        reason = bytes(reply[0]).decode(errors="replace").strip()
        return Failed(reason, final=True) if reason else Succeeded()
