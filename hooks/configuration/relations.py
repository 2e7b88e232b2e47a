"""The demands of a handler's keys on each other, and of handlers on other handlers. Deciding code.

Nothing is accepted and then ignored: a key that has no effect beside another one is a problem. Some
defaults depend on other keys: they stand here too.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.durations import without_unit
from hooks.configuration.keys import OF_ALL_TYPES
from hooks.configuration.parsers import TableReader
from hooks.configuration.terms import OrderBy, Scope
from hooks.configuration.type_settings import has_one_partition
from hooks.events.catalogue import ABOUT_HOOKS
from hooks.jobs import config as job_config
from pubsub.topics import closest

DECORATOR_KEYS: Final = tuple(
    key for key in (*OF_ALL_TYPES, *without_unit(OF_ALL_TYPES)) if key != "type"
)
"""The keys of a handler that `@hook` takes as well."""


def complete(values: dict[str, Any]) -> None:
    """Add the defaults that depend on other keys."""
    kind = values.get("type")
    if isinstance(kind, HandlerType):
        kind.settings.complete(values)
    if has_one_partition(values):
        values.setdefault("partitions", 1)
    job_config.complete(values)


def relate(reader: TableReader, values: Mapping[str, Any]) -> None:
    """Report what contradicts itself in one table; `values` are complete."""
    kind = values.get("type")
    if isinstance(kind, HandlerType):
        _relate_type(reader, kind)
        kind.settings.relate(reader, values)
        job_config.relate(reader, values, kind.settings.parsers())
    _relate_order(reader, values)
    _relate_shaping(reader, values)
    if values.get("report_executions") and str(values.get("pattern")).startswith(ABOUT_HOOKS):
        reader.problem("report_executions", f"of events below {ABOUT_HOOKS} nothing is reported")
    if values.get("name") in values.get("after", ()):
        reader.problem("after", "a handler cannot wait for itself")


def _relate_type(reader: TableReader, kind: HandlerType) -> None:
    needed = kind.settings.needed
    if needed not in reader.table:
        reader.problem(needed, f'is missing: a handler of type "{kind}" needs one')
    for other in HandlerType:
        for key in other.settings.parsers():
            if other is not kind and key in reader.table:
                reader.problem(key, f'only a handler of type "{other}" has one')


def _relate_order(reader: TableReader, values: Mapping[str, Any]) -> None:
    by_selector = values.get("scope") is Scope.SELECTOR
    if by_selector and "selector" not in reader.table:
        reader.problem("selector", 'is missing: the scope "selector" needs one')
    known = "scope" in values or "scope" not in reader.table
    if "selector" in reader.table and known and not by_selector:
        reader.problem("selector", 'only the scope "selector" has one')
    if values.get("order_by") is OrderBy.HANDLER:
        why = 'order_by = "handler" puts all events in one order'
        if values.get("partitions", 1) != 1:
            reader.problem("partitions", f"{why}, which only 1 partition has")
        if values.get("concurrency", 1) != 1:
            reader.problem("concurrency", f"{why}: one attempt at a time")


def _relate_shaping(reader: TableReader, values: Mapping[str, Any]) -> None:
    table = reader.table
    debounce, throttle = values.get("debounce_ms", 0), values.get("throttle_ms", 0)
    if debounce and throttle:
        reader.problem("throttle_ms", "debounce_ms already thins out the events: one of the two")
    if values.get("batch_max", 1) > 1:
        for key in ("debounce_ms", "throttle_ms"):
            if table.get(key) and values.get(key):
                reader.problem(
                    key, "keeps only the newest event, and a batch is of all: one of two"
                )
    elif table.get("batch_wait_ms") and "batch_wait_ms" in values:
        reader.problem("batch_wait_ms", "without batch_max above 1 there is nothing to wait for")
    longest = values.get("debounce_ms_max", 0)
    if longest and not debounce:
        reader.problem("debounce_ms_max", "without debounce_ms it has no effect")
    elif longest and longest < debounce:
        reader.problem("debounce_ms_max", f"must not be below debounce_ms ({debounce})")
    if "breaker_open_ms" in table and not values.get("breaker_failures"):
        reader.problem("breaker_open_ms", "without breaker_failures it has no effect")


def unknown_after(
    handlers: Iterable[HandlerDefinition], names: Sequence[str]
) -> dict[str, tuple[str, str | None]]:
    """By handler: a name in its `after` that no handler has, and the nearest that one has."""
    found: dict[str, tuple[str, str | None]] = {}
    for handler in handlers:
        for name in handler.after:
            if name not in names:
                others = [other for other in names if other != handler.name]
                found.setdefault(handler.name, (name, closest(name, others)))
    return found


def cycles_of_after(handlers: Iterable[HandlerDefinition]) -> list[tuple[str, ...]]:
    """Handlers that wait for each other in a ring, so that none of them would ever start. Each ring
    begins with the handler that was defined first."""
    waits = {handler.name: handler.after for handler in handlers}
    done: set[str] = set()
    rings: list[tuple[str, ...]] = []
    for first in waits:
        trail: list[str] = []
        branches = [iter((first,))]
        while branches:
            name = next(branches[-1], None)
            if name is None:
                branches.pop()
                if trail:
                    done.add(trail.pop())
            elif name in trail:
                rings.append(tuple(trail[trail.index(name) :]))
            elif name in waits and name not in done:
                trail.append(name)
                branches.append(iter(waits[name]))
    return rings
