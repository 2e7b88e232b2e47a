"""Webhooks that hang leave the node's slots to the others."""

# ruff: noqa: RUF018 - each assertion names the attempts that it counts

from hooks.configuration.definition import HandlerDefinition
from hooks.execution.running.slots import SLOW_MS, Slot, Slots
from hooks.execution.work.handler_work import HandlerWork
from hooks.limits import DEFAULT_LIMITS
from tests.hooks.webhooks.sending import webhook
from tests.hooks.workbench import definition

WEBHOOK = webhook("https://example.com/")


def work_of(handler: HandlerDefinition) -> HandlerWork:
    return HandlerWork(handler, DEFAULT_LIMITS, 1_000)


def fill(slots: Slots, work: HandlerWork, now_ms: int) -> list[Slot]:
    """Start as many attempts as the slots allow."""
    started = []
    while slots.has_slot(work, now_ms):
        started.append(Slot())
        slots.add(started[-1], work, now_ms)
        work.running += 1
    return started


def end(slots: Slots, work: HandlerWork, items: list[Slot], took_ms: int) -> None:
    for item in items:
        slots.remove(item, work, took_ms)
        work.running -= 1


def test_slow_webhooks_count_only_against_each_other() -> None:
    """The slow one gets no further slots, also after its timeouts, until it responds quickly."""
    slots, hanging, healthy = Slots(4), work_of(WEBHOOK), work_of(WEBHOOK)
    assert len(hung := fill(slots, hanging, 0)) == 4
    assert len(only := fill(slots, healthy, SLOW_MS - 1)) == 1
    end(slots, healthy, only, 1)
    assert len(quick := fill(slots, healthy, SLOW_MS)) == 4
    assert fill(slots, hanging, SLOW_MS) == []
    end(slots, hanging, hung, SLOW_MS)
    assert len(retry := fill(slots, hanging, SLOW_MS)) == 1
    end(slots, healthy, quick, 1)
    assert len(quick := fill(slots, healthy, SLOW_MS)) == 4
    end(slots, healthy, quick, 1)
    end(slots, hanging, retry, 1)
    assert len(fill(slots, hanging, SLOW_MS)) == 4
    assert len(fill(slots, healthy, SLOW_MS)) == 1


def test_other_handlers_keep_their_slots_however_long_they_run() -> None:
    """They use the node's own processors and memory."""
    slots = Slots(4)
    assert len(fill(slots, work_of(definition()), 0)) == 4
    assert len(fill(slots, work_of(WEBHOOK), 10 * SLOW_MS)) == 1
