"""The same tests for both runners of Python handlers: the inline runner, which the simulator uses,
and the handler host, which is a separate process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from hooks.attempts.attempt import Attempt
from hooks.attempts.runner import Runner
from hooks.handlers.inprocess import InlineRunner
from hooks.limits import HookLimits
from hooks.ports import ClientFactory
from tests.harness.waiting import TIMEOUT_S
from tests.hooks import sample_handlers
from tests.hooks.handlers import sample_clients
from tests.hooks.hosts import make_host
from tests.hooks.workbench import ListLog, attempt, definition, write_event
from tremula.effects import put
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Succeeded
from tremula.runtime.loading.registry import Registry

LIMITS = HookLimits(host_grace_ms=100, host_restart_ms_first=10)
KINDS = ("inline", "host")


@asynccontextmanager
async def running(kind: str) -> AsyncIterator[Runner]:
    """Run the sample handlers with clients that echo their arguments."""
    async with trio.open_nursery() as nursery:
        with trio.fail_after(TIMEOUT_S):
            if kind == "inline":
                registry = Registry().collect([sample_handlers])
                clients = sample_clients.open_clients(nursery, {"greeting": "hello"})
                yield InlineRunner(registry, ListLog(), LIMITS, clients)
            else:
                factory = ClientFactory(
                    "tests.hooks.handlers.sample_clients:open_clients", {"greeting": "hello"}
                )
                host = make_host(
                    ["tests.hooks.sample_handlers"],
                    ListLog(),
                    limits=LIMITS,
                    client=factory,
                )
                await nursery.start(host.run)
                yield host
        nursery.cancel_scope.cancel()


def attempt_for(name: str, value: str = "0", timeout_ms: int = 30_000, **fields: object) -> Attempt:
    handler = definition(name=name, timeout=f"{timeout_ms}ms")
    return attempt(handler, write_event(value=value.encode()), **fields)


def text_of(outcome: Outcome) -> str:
    """Return the value of a handler's first effect."""
    assert isinstance(outcome, Succeeded), outcome
    value = outcome.effects[0].arguments[1]
    assert isinstance(value, bytes)
    return value.decode()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["gives_up", "gives_up_in_a_nursery"])
async def test_give_up_is_a_final_failure(kind: str, name: str) -> None:
    """GiveUp is a final failure, also when a nursery of the handler has wrapped it."""
    async with running(kind) as runner:
        outcome = await runner.execute(attempt_for(name))
        assert isinstance(outcome, Failed)
        assert (outcome.kind, outcome.final) == (FailureKind.ERROR, True)
        assert "no such customer" in outcome.error
        outcome = await runner.execute(attempt_for("raises"))
        assert isinstance(outcome, Failed)
        assert not outcome.final


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("name", ["counts_a_batch", "counts_a_batch_async"])
async def test_a_batch_comes_as_a_whole(kind: str, name: str) -> None:
    """The handler gets all events in order, and the newest one as its event."""
    deliveries = tuple(to_delivery(write_event(n, f"k{n}", b"%d" % n)) for n in (3, 4, 6))
    request = attempt_for(name, deliveries=deliveries, coalesced=2)
    async with running(kind) as runner:
        assert text_of(await runner.execute(request)) == "3,4,6 newest 6 values 3,4,6 coalesced 2"


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_an_async_handler_has_its_scope(kind: str) -> None:
    """An async handler sees the attempt's deadline and can cancel itself, but cannot extend it."""
    async with running(kind) as runner:
        assert float(text_of(await runner.execute(attempt_for("tells_its_deadline")))) <= 30.0
        outcome = await runner.execute(attempt_for("cancels_itself"))
        assert isinstance(outcome, Failed)
        assert outcome.kind is FailureKind.ERROR
        assert "its own cancel scope" in outcome.error
        outcome = await runner.execute(attempt_for("moves_its_deadline", timeout_ms=100))
        assert isinstance(outcome, Failed)
        assert outcome.kind is FailureKind.TIMEOUT


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_sync_handler_has_no_cancel_scope(kind: str) -> None:
    """Accessing the cancel scope of a sync handler raises a clear error."""
    async with running(kind) as runner:
        outcome = await runner.execute(attempt_for("asks_for_a_scope"))
        assert isinstance(outcome, Failed)
        assert "no cancel scope" in outcome.error


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("name", "how"), [("asks", "sync"), ("asks_async", "async")])
async def test_a_handlers_client_carries_its_cause(kind: str, name: str, how: str) -> None:
    """A handler's requests name its event as the cause, and count one more hop."""
    event = write_event(7, correlation_id="order-1", hops=2)
    request = attempt(definition(name=name, timeout="30s"), event)
    async with running(kind) as runner:
        output = text_of(await runner.execute(request))
        assert output == f"hello {how} {name} order-1 7 3"
        request = attempt(definition(name=name, timeout="30s"), write_event(8))
        assert text_of(await runner.execute(request)) == f"hello {how} {name} 8 8 1"


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_both_runners_report_the_same_errors(kind: str) -> None:
    """Both runners report invalid results and exceptions in the same way."""
    expected = {
        "raises": "ValueError: no such customer",
        "leaves": "SystemExit: enough",
        "returns_rubbish": "returned int",
        "returns_a_list_with_rubbish": "list with str in it",
        "returns_too_much": "effects of",
        "returns_too_many": "at most 100",
        "returns_an_object": "returned object",
        "returns_a_generator": "returned generator",
    }
    async with running(kind) as runner:
        for name, error in expected.items():
            outcome = await runner.execute(attempt_for(name))
            assert isinstance(outcome, Failed), name
            assert (outcome.kind, outcome.final) == (FailureKind.ERROR, False)
            assert error in outcome.error
        assert await runner.execute(attempt_for("returns_effects")) == Succeeded(
            (put("seen/k", "1"),)
        )


@pytest.mark.slow
async def test_async_handlers_start_in_the_order_of_their_attempts() -> None:
    """Priority determines the start order, so the host must preserve the order of requests."""
    order: list[int] = []

    async def note(host: Runner, number: int) -> None:
        order.append(int(text_of(await host.execute(attempt_for("counts_starts", str(number))))))

    async with running("host") as host, trio.open_nursery() as nursery:
        for number in range(50):
            nursery.start_soon(note, host, number)
            await trio.lowlevel.checkpoint()  # one starts before the next
    assert sorted(order) == list(range(50)), "each saw how many had started before it"


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_context_variables_go_with_their_attempt(kind: str) -> None:
    """A variable set by one attempt is not visible to the next, even in the same task."""
    seen: list[str] = []

    async def note(runner: Runner, name: str) -> None:
        seen.append(text_of(await runner.execute(attempt_for("leaves_a_name", name))))

    async with running(kind) as runner, trio.open_nursery() as nursery:
        for number in range(10):
            nursery.start_soon(note, runner, f"somebody {number}")
    assert seen == ["nobody"] * 10


async def test_inline_handler_without_clients_gets_a_clear_error() -> None:
    """The error suggests an alternative."""
    runner = InlineRunner(Registry().collect([sample_handlers]), ListLog(), LIMITS)
    outcome = await runner.execute(attempt_for("asks_async"))
    assert isinstance(outcome, Failed)
    assert "ClientUnavailable" in outcome.error
    assert "Return effects" in outcome.error
