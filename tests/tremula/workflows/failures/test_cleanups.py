"""A run that has cleaned up after an exception outside a step."""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from simulation.testing import Cluster, SimulatedCluster
from tests.harness.cli_node import run as cli
from tests.tremula.workflows.failures import undoing_flows
from tests.tremula.workflows.failures.undoing_flows import FIXED, blocking, lenient, order
from tests.tremula.workflows.workers import LONG, fails, working
from tremula import JobFailed, Run, TrioClient, workflow

pytestmark = pytest.mark.slow
on_each_loop = pytest.mark.parametrize("loop", ["asyncio", "trio"])
REFUNDED = ["charge", "refund"]
FORCE = "only a forced retry"


class Shop:
    """The outside world, and the version of the code."""

    def __init__(self, cluster: Cluster, client: TrioClient, done: list[str]) -> None:
        self.cluster = cluster
        self.client = client
        self.done = done

    async def start(self, function: Any, *given: Any) -> Any:
        """Start a run with the bug, and let it come as far as its first attempt does."""
        self.done.clear()
        self.fix(is_fixed=False)
        handle = await self.client.start_workflow(function, *given)
        await self.cluster.sleep(0.5)
        return handle

    def fix(self, *, is_fixed: bool = True) -> None:
        os.environ[FIXED] = "yes" if is_fixed else ""


Play = Callable[[Callable[[Shop], Awaitable[None]]], None]


@pytest.fixture
def loop() -> str:
    return "asyncio"


@pytest.fixture
def play(loop: str, monkeypatch: pytest.MonkeyPatch) -> Play:
    monkeypatch.setenv("TREMULA_LOOP", loop)
    monkeypatch.setenv(FIXED, "")
    done: list[str] = []

    def run(test: Callable[[Shop], Awaitable[None]]) -> None:
        async def scenario(cluster: Cluster) -> None:
            async with cluster.client() as client:
                await test(Shop(cluster, client, done))

        outside = {"note": done.append}
        SimulatedCluster(1).run(
            scenario, hooks=[undoing_flows], nodes=1, loop="trio", outside=outside
        )

    return run


@on_each_loop
def test_a_refunded_order_ships_only_by_force(play: Play) -> None:
    """The first attempt is the last, whatever form the cleanup has."""
    shapes = [
        "in_except", "in_finally", "in_context_manager", "as_child", "as_call", "in_new_tasks",
        "in_a_branch", "in_a_cancelled_sibling", "as_another_error", "in_the_handler_of_a_failure",
        "after_restarts",
    ]  # fmt: skip

    async def test(shop: Shop) -> None:
        for given in [*((order, name) for name in shapes), (blocking, False)]:
            handle = await shop.start(*given)
            shop.fix()
            await fails(handle, f'"refund" has cleaned up since, so {FORCE}')
            assert (await handle.timeline())["is_compensated"], given
            await handle.retry()
            await fails(handle, FORCE)
            assert shop.done == REFUNDED, given
            await handle.retry(force=True)
            await shop.cluster.sleep(2)
            assert shop.done == [*REFUNDED, "ship"], given

    play(test)


@on_each_loop
def test_a_replay_stops_where_the_exception_is_gone(play: Play, loop: str) -> None:
    """It never escaped: the node crashed in the refund, or the run went on to wait."""

    async def test(shop: Shop) -> None:
        cases = [
            (order, "during_the_refund"),
            (order, "during_the_refund_in_a_handler"),
            (order, "swallowed_after_the_refund"),
            (order, "in_an_interrupted_sibling"),
            (blocking, True),
        ]
        if loop == "asyncio":
            cases.append((order, "in_a_task_that_is_awaited_later"))
        for given in cases:
            handle = await shop.start(*given)
            shop.cluster.crash("a")
            shop.fix()
            shop.cluster.restart("a")
            await handle.signal("go")
            await fails(handle, '"refund" has cleaned up after an exception that this attempt')
            assert shop.done == REFUNDED, given
            await handle.retry(force=True)
            await handle.wait(timeout=LONG)

    play(test)


def test_force_covers_only_the_attempt_that_it_starts(play: Play) -> None:
    """The bug is still there, so the next retry needs force again."""

    async def test(shop: Shop) -> None:
        handle = await shop.start(order, "in_except")
        await handle.retry(force=True)
        await fails(handle, "KeyError: 'address'.*cleaned up since")
        shop.fix()
        await handle.retry()
        await fails(handle, FORCE)
        assert shop.done == REFUNDED

    play(test)


def test_a_failed_refund_may_have_had_its_effect(play: Play) -> None:
    """Its failure hides the bug, and a retry would only repeat that step."""

    async def test(shop: Shop) -> None:
        handle = await shop.start(order, "in_a_refund_that_fails")
        shop.fix()
        await handle.retry()
        await fails(handle, FORCE)
        assert shop.done == REFUNDED

    play(test)


def test_a_deploy_does_not_lift_the_compensation_of_a_failed_step(play: Play) -> None:
    """The new code no longer has the step whose failure a replay would repeat."""

    async def test(shop: Shop) -> None:
        handle = await shop.start(order, "after_a_failed_step")
        shop.fix()
        await handle.retry()
        await fails(handle, FORCE)
        assert shop.done == ["refund"]

    play(test)


@on_each_loop
def test_ordinary_programs_continue(play: Play, loop: str) -> None:
    """They have an alert, a fallback, or a cleanup that ran without an exception."""
    expected = {
        "with_an_alert": ["charge", "alert", "ship"],
        "with_a_fallback": ["charge", "default", "added", "ship"],
        "with_a_late_fallback": ["charge", "default", "ship"],
        "in_a_replay": ["hold", "release"],
        "after_a_timeout": ["release", "ship"],
        "with_a_fallback_beside_a_wait": ["default", "ship"],
        "with_a_fallback_in_a_replay": ["charge", "default", "ship"],
    }
    if loop == "asyncio":
        expected["with_a_fallback_in_a_task"] = ["default", "ship"]

    async def test(shop: Shop) -> None:
        for name, steps in expected.items():
            handle = await shop.start(order, name)
            shop.fix()
            await handle.signal("go")
            await shop.cluster.sleep(0.4)
            shop.fix(is_fixed="in_a_replay" not in name)
            if name == "with_a_fallback_in_a_replay":
                await handle.signal("end")
            await handle.wait(timeout=LONG)
            assert shop.done == steps

    play(test)


@pytest.mark.parametrize(
    ("function", "variables", "ships"),
    [
        (order, {"STRICT": "false"}, False),
        (order, {"RETRY_AFTER_CLEANUP": "true"}, True),
        (lenient, {}, True),
    ],
)
def test_a_run_continues_only_if_that_is_declared(
    play: Play,
    monkeypatch: pytest.MonkeyPatch,
    function: Any,
    variables: dict[str, str],
    ships: bool,
) -> None:
    """Its timeline then says so."""
    for name, value in variables.items():
        monkeypatch.setenv(f"TREMULA_{name}", value)

    async def test(shop: Shop) -> None:
        handle = await shop.start(function, "in_except")
        shop.fix()
        await (handle.wait(timeout=LONG) if ships else fails(handle, FORCE))
        assert shop.done == REFUNDED + ["ship"] * ships
        timeline = await handle.timeline()
        refund = timeline["entries"][1]
        assert (timeline["retry_after_cleanup"], refund["is_after_exception"]) == (ships, True)
        assert ("has continued" in (refund["warning"] or "")) == ships

    play(test)


async def test_an_operator_sees_the_cause_and_the_remedy(endpoint: str) -> None:
    """Retries without force keep the error and its type."""

    @workflow("undone")
    async def flow(run: Run) -> None:
        try:
            await run.step("parse", int, "x", raises=ValueError)
        except ValueError:
            try:
                raise KeyError("address")
            finally:
                await run.step("refund", int)

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        errors: list[tuple[str | None, str]] = []
        for _ in range(3):
            if errors:
                await handle.retry()
            with pytest.raises(JobFailed, match=FORCE) as raised:
                await handle.wait(timeout=LONG)
            errors.append((raised.value.error_type, str(raised.value)))
        assert [kind for kind, _ in errors] == ["KeyError"] * 3
        assert errors[1] == errors[2]
        show = partial(cli, "workflow", "show", "undone", str(handle.id), "-e", endpoint)
        shown = (await trio.to_thread.run_sync(show)).out
    assert "exception: " in shown
    for text in ("only with --force", "handles an exception from outside of steps"):
        assert text in shown


def test_the_option_of_a_workflow_is_a_boolean() -> None:
    """The string "false" would be true."""
    with pytest.raises(TypeError, match="expected a boolean"):
        workflow(retry_after_cleanup="false")  # type: ignore[arg-type]
