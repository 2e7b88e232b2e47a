"""The @hook decorator and handler collection."""

from datetime import timedelta
from types import ModuleType
from typing import Any

import pytest

from hooks.configuration.handlers import parse_handler
from hooks.configuration.keys import KEYS
from hooks.configuration.relations import DECORATOR_KEYS
from hooks.configuration.tables import written_names
from tests.hooks.workbench import CLUSTER_ID, ListLog, attempt, definition, write_event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook, job
from tremula.runtime.api.hook_options import HookOptions
from tremula.runtime.loading.registry import Registry


def test_handlers_are_collected_in_source_order() -> None:
    """Decorated functions are collected under their names, and other objects are ignored."""

    @hook("hooks.kv.*", priority=10)
    def first(context: HookContext) -> None: ...

    @hook(name="renamed", timeout="7ms")
    async def second(context: HookContext) -> None: ...

    class Lazy:
        def __getattr__(self, name: str) -> Any:
            return lambda *_: self

    module = ModuleType("m")
    vars(module).update(b=first, a=second, again=first, other=print, lazy=Lazy())
    registry = Registry().collect([module])
    assert [(f.handler_id, f.pattern, dict(f.options)) for f in registry.found] == [
        ("first", "hooks.kv.*", {"priority": 10}),
        ("renamed", None, {"timeout": "7ms"}),
    ]
    assert registry.functions["first"] is first


def test_two_functions_of_one_name_are_refused() -> None:
    """A duplicate handler name is an error, because it would be ambiguous."""
    registry = Registry()
    registry.add(hook(name="x")(lambda _: None))
    with pytest.raises(ValueError, match='both register a handler "x"'):
        registry.add(hook(name="x")(lambda _: None))


def test_a_context_shows_the_event_and_the_attempt() -> None:
    """The most used fields are direct attributes of the context."""
    request = attempt(definition(), write_event(9, "k", b"v"), number=2)
    context = HookContext(
        deliveries=request.deliveries,
        handler="h",
        attempt=request.number,
        fencing_token=request.token,
        cluster_id=CLUSTER_ID,
        log=ListLog(),
    )
    assert (context.topic, context.key, context.revision) == ("hooks.kv.write_committed", "k", 9)
    assert context.event_id == f"{CLUSTER_ID}-9"
    assert context.payload()["value"] == "v"
    assert not context.triggered


def test_the_decorator_takes_every_key_of_a_function() -> None:
    """@hook accepts exactly the keys that a table accepts for a Python handler."""
    every = written_names(KEYS).keys()
    refused = {key for key, name in written_names(KEYS).items() if _requires_type(name)}
    ours = _parameters() | {"job"}  # which `@job` makes from its `names`
    assert ours == every - refused - {"type", "handler_id"}
    assert ours == set(DECORATOR_KEYS)


def test_invalid_options_are_kept_for_validation() -> None:
    """Invalid options are validated later, because raising would fail the whole module's import."""

    @hook("x", priorty=1)  # type: ignore[call-arg]
    def misspelt(context: HookContext) -> None: ...

    @hook(5, name=[])  # type: ignore[arg-type]
    def odd(context: HookContext) -> None: ...

    registry = Registry()
    registry.add(misspelt)
    registry.add(odd)
    assert [(f.handler_id, f.pattern, dict(f.options)) for f in registry.found] == [
        ("misspelt", "x", {"priorty": 1}),
        ("odd", None, {"name": [], "pattern": 5}),
    ]


def _parameters() -> set[str]:
    """Return the named parameters of @hook."""
    return {"pattern", "name", *HookOptions.__annotations__}


PYTHON = {"name": "h", "pattern": ">", "type": "in_process", "handler_id": "f"}


def _requires_type(field: str) -> bool:
    _, problems = parse_handler({**PYTHON, field: 0}, is_protocol=True)
    return "requires type =" in str(problems)


def test_a_job_has_no_pattern_and_a_hook_serves_no_queue() -> None:
    """The options of both decorators become one kind of table, which would accept either."""
    of_events: Any = {"pattern": "orders.*", "execution_mode": "job"}
    with pytest.raises(TypeError, match='there is no option "execution_mode"'):
        job("mail", **of_events)  # also in a program that only submits
    with pytest.raises(ValueError, match='queue requires execution_mode="job"'):
        Registry().add(hook(queue="mail")(lambda context: None))


def test_the_decorator_without_its_parentheses_is_refused() -> None:
    """A bare @hook would take the function as its pattern and silently lose the handler."""
    with pytest.raises(TypeError, match="parentheses"):
        hook(print)  # type: ignore[arg-type]


def test_everything_that_the_decorator_is_given_is_checked() -> None:
    """All arguments reach the definition, as the keys of a table would."""

    @hook(
        "orders.*",
        name="h",
        version=2,
        renamed_from="old",
        filter="event.hops == 0",
        scope="selector",
        selector={"zone": "a"},
        partitions=4,
        order_by="key",
        start="earliest",
        priority=1,
        after=("x", "y"),
        concurrency=2,
        rate="10/s",
        rate_per_key="1/s",
        batch_max=10,
        batch_wait="20ms",
        timeout="100ms",
        max_attempts=2,
        backoff=timedelta(seconds=1),
        backoff_max="1m",
        on_failure="skip",
        breaker_failures=3,
        breaker_open="50ms",
        report_executions=True,
        max_hops=40,
        enabled=False,
        required=True,
    )
    def handle(context: HookContext) -> None: ...

    registry = Registry()
    registry.add(handle)
    (found,) = registry.found
    definition, problems = parse_handler({**PYTHON, **found.options, "pattern": found.pattern})
    assert definition is not None, problems
    assert definition.selector == (("zone", "a"),)
    assert definition.after == ("x", "y")
    assert (definition.version, definition.filter) == (2, "event.hops == 0")
    assert (definition.enabled, definition.required) == (False, True)
    assert definition.report_executions
    assert (definition.batch_wait_ms, definition.timeout_ms) == (20, 100)
    unchanged = {"debounce", "debounce_max", "throttle", "name", "pattern"}
    unchanged |= {"execution_mode", "job_priority", "queue", "job"}  # these conflict with others
    unchanged |= {"keys", "on_reset", "retry_for", "overlap"}  # and so do these
    assert set(found.options) | unchanged >= set(HookOptions.__annotations__)
