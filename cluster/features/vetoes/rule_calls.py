"""Call the code of veto rules within their time limits.

A *veto rule* can refuse a write. Its code runs like a handler, with one attempt for each write
(*item*) of the request. Success allows the write, and a final failure is an *objection*. Any other
outcome is a *failure* of the rule, which its `on_failure` decides. The `VetoVerdict` collects these
results.

Each rule has its own timeout, and all rules of a request share a budget. When time runs out, the
caller gets a response whatever the code is doing, so a hung process blocks no request. The time in
which the handler host replaces an interrupted process does not count.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import trio

from cluster.core.machine.machine import Machine
from cluster.core.metrics.counters import RateLimitedCounters
from cluster.features.vetoes.evaluation import Rules, VetoVerdict
from cluster.features.vetoes.proposed_changes import ProposedItem, value_of
from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import Runner, Tasks
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.shell_settings import ShellSettings
from hooks.execution.runtime import HookRuntime
from hooks.limits import VETO_BUDGET_MS, VETO_REASON_BYTES_MAX
from hooks.vetoes.rule import SUBSCRIBER, Rule
from pubsub import history
from tremula.effects import Effect
from tremula.events.topics import Pattern
from tremula.runtime.api.context import Log
from tremula.runtime.calls.outcomes import Failed, Outcome, Succeeded
from tremula.values import read_sets
from tremula.values.encoding import keep_tail

_EXTERNAL: Final = (HandlerType.SHELL, HandlerType.WEBHOOK)
_TOKEN: Final = 1  # a placeholder: rules have no partition
_STARTS_PER_TURN: Final = 32  # attempts of one request that start before other tasks get to run


@dataclass(eq=False, repr=False)
class RuleCaller:
    """Calls the rule code that is configured on this node.

    Attempts run in `nursery`, and may outlast the call that started them.

    `subscribers` returns a runner that queries the subscribers of a topic.
    """

    runtime: HookRuntime
    machine: Callable[[], Machine]
    nursery: trio.Nursery
    log: Log
    subscribers: Callable[[str], Runner]
    _ignored: RateLimitedCounters[str] = field(default_factory=RateLimitedCounters, init=False)

    async def call_rules(
        self, rules: Rules, verdict: VetoVerdict, *, transforms: bool = False
    ) -> None:
        """Call the rules in order until one rejects, and record the results in `verdict`."""
        verdict.deadline_s = verdict.deadline_s or trio.current_time() + VETO_BUDGET_MS / 1000
        times = verdict.times
        for rule, items in rules.code_for(verdict, transforms=transforms):
            if trio.current_time() >= verdict.deadline_s:
                problem = f"not asked: {', '.join(times)} took all of {VETO_BUDGET_MS} ms"
                if verdict.record_failure(rule, items[0], problem):
                    return
                continue
            if await self._call_rule(rule, items, verdict):
                return

    async def _call_rule(
        self, rule: Rule, items: Sequence[ProposedItem], verdict: VetoVerdict
    ) -> bool:
        """Call one rule for all items concurrently, and return whether it ends the request."""
        code, times = self._code_of(rule), verdict.times
        if rule.type in _EXTERNAL and history.is_paused(self.machine().connection):
            code = "it is not called until `cluster backup resume`"
        if isinstance(code, str):
            return verdict.record_failure(rule, items[0], code)
        runner, handler = code
        left_s = verdict.deadline_s - trio.current_time()
        await runner.wait_ready()
        end = verdict.deadline_s = trio.current_time() + left_s
        cluster_id = self.machine().cluster_id
        attempts = (
            Attempt(
                handler=handler,
                deliveries=(verdict.delivery_of(item, reads_key=True),),
                number=1,
                token=_TOKEN,
                cluster_id=cluster_id,
                is_leased=False,
            )
            for item in items
        )
        started = trio.current_time()
        deadline = min(end, started + rule.timeout_ms / 1000)
        outcomes = await self._outcomes(runner, attempts, len(items), deadline)
        times.append(f"{rule.name} {(trio.current_time() - started) * 1000:.0f} ms")
        for item, outcome in zip(items, outcomes, strict=True):
            if isinstance(outcome, Succeeded):
                # A rule commits nothing, so the reads of its store have nothing to protect.
                effects = [each for each in outcome.effects if each.name != read_sets.CHECK]
                if effects and not rule.transform:
                    self._report_ignored_effects(rule)
                problem = _apply_rewrite(item, effects) if rule.transform else None
                if problem is not None and verdict.record_failure(rule, item, problem):
                    return True
                continue
            if isinstance(outcome, Failed) and (outcome.final or outcome.did_not_run):
                if verdict.record_objection(rule, item, reason_of(rule, outcome)):
                    return True
                continue
            # log the error, because the caller must not see source locations
            if isinstance(outcome, Failed):
                self.log.warning("veto rule failed", rule=rule.name, **outcome.log_fields())
            if verdict.record_failure(rule, item, _failure(outcome, rule, deadline >= end, times)):
                return True
        return False

    def _report_ignored_effects(self, rule: Rule) -> None:
        self._ignored.record(rule.name)
        for name, count in self._ignored.due(trio.current_time()):
            self.log.warning(
                "ignored the effects of a veto rule: set transform = true to rewrite a value, or"
                " use a handler",
                rule=name,
                times=count.times,
            )

    async def _outcomes(
        self, runner: Runner, attempts: Iterable[Attempt], count: int, deadline: float
    ) -> list[Outcome | None]:
        """Return the outcome of each attempt, or None for those unfinished at the deadline."""
        found: list[Outcome | None] = [None] * count
        left = count
        is_done = trio.Event()

        def on_end(index: int, outcome: Outcome | None) -> None:
            nonlocal left
            found[index] = outcome
            left -= 1
            if not left:
                is_done.set()

        tasks = Tasks(self.nursery)
        stops: list[Callable[[], None]] = []
        try:
            with trio.move_on_at(deadline):
                for index, attempt in enumerate(attempts):
                    stops.append(runner.begin(attempt, tasks, partial(on_end, index)))
                    if len(stops) % _STARTS_PER_TURN == 0:
                        await trio.lowlevel.checkpoint()
                await is_done.wait()
            return list(found)
        finally:
            if left:
                for stop, outcome in zip(stops, found, strict=False):
                    if outcome is None:
                        stop()

    def _code_of(self, rule: Rule) -> tuple[Runner, HandlerDefinition] | str:
        """Return the runner and handler for a rule on this node, or why there are none."""
        if rule.type == SUBSCRIBER:
            return self.subscribers(str(rule.ask)), HandlerDefinition(
                name=rule.name,
                pattern=Pattern(">"),
                type=HandlerType.IN_PROCESS,
                timeout_ms=rule.timeout_ms,
            )
        config = self.runtime.config
        local = next((veto for veto in config.vetoes if veto.rule.name == rule.name), None)
        if local is None or local.code is None or local.rule.type != rule.type:
            return "this node does not have its code"
        settings = local.code.settings
        if isinstance(settings, ShellSettings) and (refusal := config.shell.refusal(settings)):
            return refusal
        runner = self.runtime.runners.get(local.code.type)
        return "the hooks of this node are off" if runner is None else (runner, local.code)


def reason_of(rule: Rule, outcome: Failed) -> str:
    """Return a rule's reason without internal details: a receiver's URL or an exit status."""
    text = outcome.quoted if rule.type in _EXTERNAL else outcome.error
    reason = keep_tail(text.strip(), VETO_REASON_BYTES_MAX)
    return reason or rule.reason or "it gives no reason"


def _apply_rewrite(item: ProposedItem, effects: Sequence[Effect]) -> str | None:
    """Rewrite an item with the effects that a rule returned. Return the problem, if any."""
    for effect in effects:
        value = value_of(item, effect)
        if value is None:
            return f"it may rewrite {item.about} and nothing else"
        if item.amount is not None and value != item.args[1]:
            return "it cannot rewrite the result of an increment"
        item.rewrite(value)
    return None


def _failure(outcome: Outcome | None, rule: Rule, is_budget: bool, times: list[str]) -> str:
    if isinstance(outcome, Failed):
        return "it failed; see the node's log"
    if outcome is not None:
        return "it raised Snooze or waits for @on_startup, but a request cannot wait"
    if not is_budget:
        return f"no answer within {rule.timeout_ms} ms"
    return f"no answer: {', '.join(times)} took all of {VETO_BUDGET_MS} ms"
