"""The functions and options of a hook or a group, as a `FakeCluster` applies them.

`policies_of` builds a `HookPolicy` from the arguments that `@hook` has left on a function (its
`Mark`). The policy validates them, fills in the defaults, and converts durations to milliseconds.

Filters and the complete validation need a node's code. `_node_rules` imports that if it is
installed. With only `tremula-client`, a hook with a filter is refused.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from tremula.events.key_changes import RESET
from tremula.events.topics import Pattern, did_you_mean
from tremula.jobs.backoff import HELD_DELAY_MS_MAX, HOOK_RETRIES, Backoff, Retries
from tremula.limits.events import EFFECT_HOPS_MAX
from tremula.runtime.api.decorators import validate_function
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.api.hook_group import functions_of, group_of
from tremula.runtime.api.hook_options import IN_WORKER, HookOptions
from tremula.runtime.api.marks import MARK, Mark, function_name
from tremula.runtime.calls.payloads import missing_context, validate_hook
from tremula.runtime.loading.declarations import unstacked
from tremula.shadowing import find, has_full_distribution
from tremula.testing.fake_jobs import DEBOUNCE_FACTOR
from tremula.testing.fake_log import unsupported
from tremula.values.units import backoff_in_ms, in_ms

KEY_BACKOFF: Final = Backoff((250,), max_ms=30_000)  # as on a node


class NodeRules(Protocol):
    """The part of a hook that needs the code of nodes."""

    def passes_filter(self, delivery: Delivery) -> bool: ...
    def filter_warning(self) -> str | None: ...


class HookPolicy:
    """Raises TypeError or ValueError for a declaration that a node would refuse."""

    def __init__(self, declared: Any) -> None:
        mark: Mark = getattr(declared, MARK)
        options: dict[str, Any] = mark.options
        self.options = options
        self.name = str(mark.name or function_name(declared))
        functions: list[tuple[Any, Callable[..., Any]]] = [(mark.pattern, declared)]
        if mark.group is not None:
            functions = [(each.pattern, each.function) for each in functions_of(mark.group)]
        for pattern, function in functions:
            _validate(self.name, pattern, function, options)
        self.rules = _node_rules(self.name, mark)
        self.functions = {Pattern(pattern): function for pattern, function in functions}
        self.keys: str | None = options.get("keys")
        self.on_reset = mark.on_reset
        self.batch_max: int = options.get("batch_max", 1)
        self.max_hops: int = options.get("max_hops") or EFFECT_HOPS_MAX
        self.retries = _retries_of(options)
        self.on_failure = options.get("on_failure") if self.keys is None else "block"
        limits = ("max_attempts", "retry_for", "on_failure", "keys", "queue")
        is_direct = options.get("execution_mode") != "job"
        self.holds_keys = is_direct and all(options.get(each) is None for each in limits)
        after = options.get("after", ())
        names = [after] if isinstance(after, str) else after
        self.after = [name.removeprefix(IN_WORKER) for name in names]
        former = options.get("renamed_from") or ()
        self.former_names: list[str] = [former] if isinstance(former, str) else list(former)
        self.debounce_ms = _duration_ms(options, "debounce") or 0
        longest = _duration_ms(options, "debounce_max")
        self.debounce_ms_max = longest or DEBOUNCE_FACTOR * self.debounce_ms
        self.throttle_ms = _duration_ms(options, "throttle") or 0
        self.coalesces = bool(self.debounce_ms or self.throttle_ms)

    def function_for(self, topic: str) -> Callable[..., Any] | None:
        if topic == RESET:
            return self.on_reset
        found = (each for pattern, each in self.functions.items() if pattern.matches(topic))
        return next(found, None)

    def holds(self, delivery: Delivery) -> bool:
        """Return whether an event is retried until it succeeds, unless its failure is final."""
        return self.holds_keys and delivery.event.key is not None and not delivery.is_call

    def backoff_ms(self, failures: int, delivery: Delivery) -> int:
        if self.keys is not None:
            return KEY_BACKOFF.planned_ms(failures)
        backoff = self.retries.backoff
        if self.holds(delivery) and backoff is HOOK_RETRIES.backoff:
            backoff = backoff._replace(max_ms=HELD_DELAY_MS_MAX)
        return backoff.random_delay_ms(failures, random=0.5)  # the average

    def order_key(self, delivery: Delivery) -> str:
        return "" if self.options.get("order_by") == "handler" else delivery.order_key

    def timer_problem(self, topic: str) -> str | None:
        """Return why the handler cannot get a timer with this topic, or None."""
        if self.options.get("execution_mode") == "job" or "queue" in self.options:
            return "it runs in jobs"
        if self.options.get("scope") == "node":
            return 'it has scope="node"'
        if self.function_for(topic) is None:
            return f'it does not handle the topic "{topic}"'
        return None

    def call_problem(self, topic: str) -> str | None:
        """Return why the handler cannot be called with this topic, or None."""
        if self.batch_max > 1:
            return "it takes batches"
        if self.coalesces:
            return "it skips events, with debounce or throttle"
        return self.timer_problem(topic)


def policies_of(functions: Sequence[Any]) -> list[HookPolicy]:
    """A function of a group stands for the whole group."""
    if not functions or not all(hasattr(each, MARK) for each in functions):
        raise TypeError("expected functions with @hook, or groups, as in run_hooks(note_order)")
    declared = [group_of(each) or each for function in functions for each in unstacked(function)]
    policies = [HookPolicy(each) for each in {id(each): each for each in declared}.values()]
    if len({each.name for each in policies}) < len(policies):
        raise TypeError("two hooks have the same name: give one another `name`")
    return policies


def _duration_ms(options: dict[str, Any], name: str) -> int | None:
    return in_ms(name, options.get(name))


def _validate(
    name: str, pattern: object, function: Callable[..., Any], options: dict[str, Any]
) -> None:
    known = HookOptions.__annotations__
    if pattern is None:
        raise TypeError(f"{name} has no pattern; for a job, use run_jobs")
    for key in options.keys() - known.keys():
        raise TypeError(f'{name}: @hook has no option "{key}"{did_you_mean(key, known)}')
    problem = validate_function(function) or validate_hook(function, options.get("batch_max"))
    if problem := problem or missing_context(function):
        raise TypeError(f"{name} {problem}")


def _retries_of(options: dict[str, Any]) -> Retries:
    given = dict(options)
    given["backoff_ms"] = backoff_in_ms(options.get("backoff", ())) or None
    for name in ("backoff_max", "retry_for"):
        given[f"{name}_ms"] = _duration_ms(options, name)
    return HOOK_RETRIES.with_options(given)


def _node_rules(name: str, mark: Mark) -> NodeRules | None:
    """Validate a hook's options as a node does, unless only the client is installed."""
    if has_full_distribution():
        build: Any = find("hooks.offline:OfflineHook")
        rules: NodeRules = build(name, mark)
        return rules
    if "filter" in mark.options:
        raise unsupported(f"the filter of {name} with only tremula-client installed")
    return None
