"""A handler succeeds only if its code ran, in the handler host and in process."""

from collections.abc import AsyncIterator
from functools import partial

import pytest
import trio

from hooks.attempts.runner import Runner
from hooks.handlers.inprocess import InlineRunner
from tests.hooks import callable_kinds
from tests.hooks.callable_kinds import NOT_RUN, REFUSED, RUNNABLE
from tests.hooks.hosts import make_host
from tests.hooks.workbench import ListLog, attempt, definition, write_event
from tremula.effects import put
from tremula.runtime.api.decorators import hook
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Succeeded
from tremula.runtime.loading.registry import Registry


@pytest.fixture(params=["inline", "host"])
async def runner(request: pytest.FixtureRequest, nursery: trio.Nursery) -> AsyncIterator[Runner]:
    """Provide each runner, with the handlers of `callable_kinds`."""
    if request.param == "inline":
        yield InlineRunner(Registry().collect([callable_kinds]), ListLog())
    else:
        host = make_host([callable_kinds.__name__], ListLog())
        await nursery.start(host.run)
        yield host


async def _run(runner: Runner, name: str, value: bytes = b"", timeout_ms: int = 30_000) -> Outcome:
    handler = definition(name=name, timeout=f"{timeout_ms}ms")
    return await runner.execute(attempt(handler, write_event(value=value)))


@pytest.mark.slow
async def test_the_outcome_is_that_of_the_wrapped_work(runner: Runner) -> None:
    """Effects and exceptions pass through every wrapper, and deferred work fails the attempt."""
    for name in RUNNABLE:
        assert await _run(runner, name) == Succeeded((put("ran", "yes"),)), name
        outcome = await _run(runner, name, b"raise")
        assert isinstance(outcome, Failed), name
        assert ("ValueError: it ran" in outcome.error, outcome.did_not_run) == (True, False)
    for name in NOT_RUN:
        outcome = await _run(runner, name)
        assert isinstance(outcome, Failed), name
        assert ("has not run" in outcome.error, outcome.did_not_run) == (True, True), name


@pytest.mark.slow
async def test_a_returned_coroutine_is_cancelled_at_the_timeout(runner: Runner) -> None:
    """A coroutine that a handler returns gets only the remainder of the attempt's timeout."""
    outcome = await _run(runner, "lambda", b"hang", timeout_ms=200)
    assert isinstance(outcome, Failed)
    assert outcome.kind is FailureKind.TIMEOUT


@pytest.mark.parametrize("name", REFUSED)
def test_a_callable_that_can_never_run_is_refused_at_registration(name: str) -> None:
    """Registering a generator function or a callable class fails with advice on what to change."""
    with pytest.raises(ValueError, match=r"instead of yield|pass an instance"):
        Registry().add(hook(name=name)(partial(REFUSED[name])))
