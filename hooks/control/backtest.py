"""Back-test a handler against past events in the log.

A back-test evaluates routing and filters. On request it also runs the handler, and shows and then
discards its effects. One call covers a limited range and returns where to continue. It works in
slices of a few milliseconds so that it does not block the node.

Attempts are dry runs: nothing is checkpointed, and their fencing token is 0, which no partition
owner ever has. Anything that a handler does other than return effects still happens for real.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.history import POSTPONED
from hooks.attempts.runner import Runner
from hooks.configuration import hook_groups
from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.control.known_handlers import find_handler, publish_topics
from hooks.control.stage import describe_decision
from hooks.execution.service import HookService
from hooks.limits import HookLimits
from hooks.routing import RoutingVerdict
from pubsub import history
from tremula.events.addressing import recipient
from tremula.events.event import Event
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import Pattern, validate_joined_patterns, validate_pattern
from tremula.runtime.api.context import DRY_RUN_TOKEN
from tremula.runtime.api.delivery import Delivery, to_delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Postponed
from tremula.values.rejection import Rejection

OPTIONS: Final = ("run", "policy", "limit")
READ_EVENTS: Final = 64  # per read, with READ_BYTES, because reading counts toward the time slice
READ_BYTES: Final = 256 * 1024
PAUSED: Final = Rejection(
    "cluster_paused", "a cluster restored with --paused runs nothing until `cluster backup resume`"
)


async def run_backtest(
    service: HookService,
    name: str,
    first: int,
    last: int | None,
    options: Mapping[str, Any],
) -> dict[str, Any] | Rejection:
    """Back-test the handler on the events from `first` to `last` (default: the newest).

    `options` may contain `run` (run attempts), `policy` (use this instead of the active policy) and
    `limit` (the maximum number of matches, errors and attempts). In the result, `next_revision` is
    nil once the whole range is covered, and `replayed` counts the events that were skipped because
    they redeliver an earlier event to this handler.
    """
    if unknown := [key for key in options if key not in OPTIONS]:
        return Rejection(
            "malformed", f'unknown option "{unknown[0]}"; expected one of {", ".join(OPTIONS)}'
        )
    handler = find_handler(service, name)
    policy = options.get("policy")
    if isinstance(handler, Rejection) and policy is None:
        return handler
    known = None if isinstance(handler, Rejection) else handler
    definition = _definition(None if known is None else known.definition, policy, service.limits)
    if isinstance(definition, Rejection):
        return definition
    if definition.name != name:
        return Rejection("malformed", f"policy: it does not belong to handler {name}")
    runner: Runner | None = None
    if options.get("run"):
        if history.is_paused(service.port.connection):
            return PAUSED
        host = service
        local = None if known is None else known.local
        if known is not None and known.worker_hook is not None:
            worker = _find_worker(service, name)
            if isinstance(worker, Rejection):
                return worker
            host, local = worker
            definition = replace(definition, settings=local.settings)
        found = _runner(host, definition, local)
        if isinstance(found, Rejection):
            return found
        runner = found
    limits = service.limits
    limit = options.get("limit")
    results_max = limits.answers_shown_max if type(limit) is not int else limit
    newest = service.port.revision
    own_groups = () if known is None else known.groups
    results_max = min(max(0, results_max), limits.answers_shown_max)
    trial = Backtest(service, definition, own_groups, runner, limits, results_max)
    return await trial.run(max(1, first), newest if last is None else min(last, newest))


@dataclass(eq=False, repr=False)
class Backtest:
    """The state of one back-test call."""

    _service: HookService
    _definition: HandlerDefinition
    _own_groups: Sequence[str]
    _runner: Runner | None
    _limits: HookLimits
    _results_max: int

    def __post_init__(self) -> None:
        self._topics = publish_topics(self._service)
        self._counts: Counter[str] = Counter()
        self._examined = 0
        self._replayed = 0
        self._matches: list[dict[str, Any]] = []
        self._errors: list[dict[str, Any]] = []
        self._runs: list[dict[str, Any]] = []

    async def run(self, first: int, last: int) -> dict[str, Any]:
        """Examine events in order until the range ends or a time or count limit is reached."""
        began_ms = slice_ms = self._now_ms()
        next_revision = first
        for event in self._events(first, last):
            next_revision = event.revision + 1
            self._examined += 1
            if event.topic == KEY_CHANGED and recipient(event) in self._own_groups:
                await self._examine(Delivery(event, event.topic, False, fact=event.revision))
            elif recipient(event) in self._own_groups:
                # The original event is examined separately. Other handlers see a plain event.
                self._replayed += 1
            else:
                await self._examine(to_delivery(event))
            if self._has_reached_limit(began_ms):
                break
            if self._now_ms() - slice_ms >= self._limits.backtest_slice_ms:
                await trio.lowlevel.checkpoint()
                slice_ms = self._now_ms()
        else:
            next_revision = last + 1
        return {
            "handler": self._definition.name,
            "node": self._service.port.node,
            "from": first,
            "to": last,
            "next_revision": next_revision if next_revision <= last else None,
            "examined": self._examined,
            "replayed": self._replayed,
            "counts": {verdict.value: self._counts[verdict] for verdict in RoutingVerdict},
            "matches": self._matches,
            "errors": self._errors,
            "runs": self._runs,
        }

    def _now_ms(self) -> int:
        return self._service.port.monotonic_ms()

    def _has_reached_limit(self, began_ms: int) -> bool:
        """Return whether a limit was reached, which leaves the rest for the next call."""
        return (
            self._examined >= self._limits.backtest_events_max
            or self._now_ms() - began_ms >= self._limits.backtest_ms_max
            or (self._runner is not None and len(self._runs) >= self._results_max)
        )

    def _events(self, first: int, last: int) -> Iterator[Event]:
        while first <= last:
            found = self._service.port.read_events(first, READ_EVENTS, READ_BYTES)
            if not found:
                return
            for event in found:
                if event.revision > last:
                    return
                yield event
            first = found[-1].revision + 1

    async def _examine(self, delivery: Delivery) -> None:
        """Record how an event is routed. With a runner, attempt it if it matches."""
        decision = await self._service.router.decide(self._definition, delivery, self._topics)
        self._counts[decision.kind] += 1
        named = {"revision": delivery.revision, "topic": delivery.topic, "key": delivery.event.key}
        if function := self._definition.function_of(delivery.topic):
            named["function"] = function
        if decision.kind is RoutingVerdict.MATCH and len(self._matches) < self._results_max:
            self._matches.append(named)
        if decision.kind is RoutingVerdict.ERROR and len(self._errors) < self._results_max:
            self._errors.append({**named, "error": describe_decision(decision, delivery.topic)})
        if not decision.matches or self._runner is None:
            return
        began_ms = self._now_ms()
        outcome = await dry_run_attempt(self._service, self._runner, self._definition, delivery)
        took = {"duration_ms": self._now_ms() - began_ms}
        self._runs.append(named | took | _outcome_fields(outcome))


async def dry_run_attempt(
    service: HookService, runner: Runner, definition: HandlerDefinition, delivery: Delivery
) -> Outcome:
    """Run a dry-run attempt, whose outcome is not recorded."""
    dry_run = Attempt(
        handler=definition,
        deliveries=(delivery,),
        number=1,
        token=DRY_RUN_TOKEN,
        cluster_id=service.port.cluster_id,
    )
    outcome: Outcome = Failed(
        "not attempted: the node is stopping its handlers", kind=FailureKind.TIMEOUT
    )
    # A runner enforces the timeout itself, unless it is replaced in the meantime.
    limits = service.limits
    timeout_ms = definition.timeout_ms + limits.shell_grace_ms + limits.host_start_ms_max
    with trio.move_on_after(timeout_ms / 1000):
        outcome = await runner.execute(dry_run)
    return outcome


def _outcome_fields(outcome: Outcome) -> dict[str, Any]:
    if isinstance(outcome, Failed):
        return {
            "outcome": outcome.kind.value,
            "error": outcome.error,
            "output": outcome.output,
            "effects": [],
        }
    if isinstance(outcome, Postponed):
        return {"outcome": POSTPONED, "error": None, "output": outcome.output, "effects": []}
    effects = [effect.to_wire() for effect in outcome.effects]
    return {"outcome": "done", "error": None, "output": outcome.output, "effects": effects}


def _definition(
    known: HandlerDefinition | None, policy: object, limits: HookLimits
) -> HandlerDefinition | Rejection:
    """Return the handler's definition with the policy under test."""
    if policy is None:
        assert known is not None, "without a policy there is a handler"
        return known
    if not isinstance(policy, dict):
        return Rejection("malformed", "policy: expected a map")
    base = known or HandlerDefinition(name="", pattern=Pattern(">"), type=HandlerType.SHELL)
    for key, example in base.as_dict().items():
        if key in policy and not _has_same_type(policy[key], example):
            return Rejection("malformed", f"policy: {key} has a wrong type")
    if not 1 <= policy.get("timeout_ms", 1) <= limits.handler_timeout_ms_max:
        return Rejection(
            "malformed", f"policy: timeout_ms: expected 1 to {limits.handler_timeout_ms_max}"
        )
    # The functions are those of the code, and not under test.
    policy = {key: value for key, value in policy.items() if key != hook_groups.FUNCTIONS}
    validate = validate_joined_patterns if base.functions else validate_pattern
    if (problem := validate(policy.get("pattern", base.pattern.text))) is not None:
        return Rejection("malformed", f"policy: {problem}")
    if not isinstance(policy.get("filter"), str | None):
        return Rejection("malformed", "policy: filter: expected a string or nil")
    try:
        return HandlerDefinition.from_policy(policy, known)
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        return Rejection("malformed", f"policy: {error!r}")


def _has_same_type(value: object, example: object) -> bool:
    """Return whether a policy value has the same type as `example`. Most strings may be None."""
    if example is None or isinstance(example, str):
        return value is None or isinstance(value, str) or type(value) is int
    if isinstance(example, list | dict):
        return isinstance(value, list | tuple | dict)
    return type(value) is type(example)


def _find_worker(
    service: HookService, name: str
) -> tuple[HookService, HandlerDefinition] | Rejection:
    """Return the service and the definition of a handler's newest worker on this node."""
    for worker in reversed(service.worker_services):
        lane = worker.lane_of(name)
        if lane is not None and lane.is_eligible and worker.session.is_valid():
            return worker, lane.placement.definition
    return Rejection("no_code", f'no worker runs handler "{name}" through node {service.port.node}')


def _runner(
    service: HookService, definition: HandlerDefinition, local: HandlerDefinition | None
) -> Runner | Rejection:
    """Return the handler's runner on this node. `local` is the node's own definition, if any."""
    if definition.type is HandlerType.FILE:
        return Rejection("malformed", "a handler that renders a file has no dry run")
    runner = service.runners.get(definition.type)
    node = service.port.node
    if local is not None and local.type is not definition.type:
        detail = f'on node {node} handler "{local.name}" is of type {local.type}'
        return Rejection("no_code", f"{detail}, not {definition.type}")
    if local is None or runner is None:
        return Rejection("no_code", f'node {node} has no code for handler "{definition.name}"')
    return runner
