"""The timers of asyncio and trio wake a suspended run, and a replay does not wait for them."""

import asyncio
import re
from functools import partial
from itertools import product
from typing import Any

import pytest
import trio
import uvloop

import tremula
from tests.harness.waiting import until
from tests.tremula.workflows import timed_flows
from tests.tremula.workflows.timed_flows import FORMS, HOUR_S
from tests.tremula.workflows.workers import LONG, fails, run_on_asyncio, states, suspended, working
from tremula import JobFailed, Run, workflow
from tremula.limits.workflows import ENTRIES_WAITING_MAX
from tremula.testing import Cluster, SimulatedCluster
from tremula.workflows import timers

RECORDED_S = 0.5  # stays above timers.SHORTEST_S if the process pauses while it sets the timer


def simulate(scenario: Any) -> None:
    SimulatedCluster(0).run(scenario, hooks=[timed_flows.__name__], nodes=1)


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMS)
def test_a_long_timer_fires_on_time(name: str) -> None:
    """Unless the signal comes first. A late signal does not change the winner in a replay."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            cases = product(range(len(FORMS[name])), ["signalled", "wait", "sleep", "child"])
            runs = {case: await client.start_workflow(f"timed/{name}", case) for case in cases}
            await cluster.advance("59m")
            for (_, kind), run in runs.items():
                assert await run.status() is None
                if kind == "signalled":
                    await run.signal("go")
            await cluster.advance("2m")
            expected = {case: case[1] != "signalled" for case in runs}
            assert {case: await run.status() for case, run in runs.items()} == expected
            for run in runs.values():
                await run.signal("go")
            await cluster.advance("2h")
            assert {case: await run.wait() for case, run in runs.items()} == expected

    simulate(scenario)


@pytest.mark.slow
def test_a_signal_after_the_timer_goes_to_the_next_wait() -> None:
    """Even if no worker has resumed the run between the two."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow("timed/reminding")
            await cluster.advance("150m")
            await client.queue("timed").pause()
            await cluster.advance("1h")
            await run.signal("go")
            await client.queue("timed").resume()
            assert await run.wait() == 3

    simulate(scenario)


@pytest.mark.slow
def test_timers_have_a_limit_of_their_own(monkeypatch: pytest.MonkeyPatch) -> None:
    """A run whose calls just fit still completes, although it sets more timers than fit."""
    for module in (
        "cluster.features.workflows.journal",
        "tremula.workflows.journal",
        timers.__name__,
    ):
        monkeypatch.setattr(f"{module}.JOURNAL_ENTRIES_MAX", 4)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow("timed/guarded")
            await cluster.advance("5m")
            assert await run.wait() == 1
            entries = (await run.timeline())["entries"]
            assert len(entries) == 8
            assert "not recorded" in entries[-2]["warning"]

    simulate(scenario)


@pytest.mark.parametrize(
    ("name", "clock"), [("measuring", "loop.time()"), ("measuring_on_trio", "trio.current_time()")]
)
def test_reading_the_clock_of_the_loop_is_refused(name: str, clock: str) -> None:
    """Timers and steps may read it."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow(f"timed/{name}")
            with pytest.raises(JobFailed, match=re.escape(f"{clock} differs")):
                await run.wait()
            assert (await run.timeline())["entries"][-1]["state"] == "completed"

    simulate(scenario)


@pytest.mark.slow
def test_a_polling_loop_does_not_fill_the_journal(monkeypatch: pytest.MonkeyPatch) -> None:
    """It stops with a warning, and continues when the run resumes."""
    monkeypatch.setattr(timers, "TICKS_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow("timed/polling")
            await cluster.advance("1h")
            wait, *ticks = (await run.timeline())["entries"]
            assert len(ticks) == 4
            assert "not recorded" in wait["warning"]
            await run.signal("go")
            await run.wait(timeout="2m")

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["fail_after", "timeout", "wait_for", "gather"])
def test_an_uncaught_timeout_ends_the_run_until_a_retry(form: str) -> None:
    """The retry starts the timer and the wait again."""
    name = "uncaught" if form == "fail_after" else "uncaught_on_asyncio"

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow(f"timed/{name}", form)
            for _ in range(2):
                await cluster.advance("59m")
                assert (await states(run))["signal go"] == "waiting"
                await cluster.advance("61s")
                assert (await run.info())["state"] == "dead"
                await fails(run, "dead: (trio.TooSlowError|TimeoutError)")
                assert (await states(run))["signal go"] in ("ready", "interrupted")
                await run.retry()
            await run.signal("go")
            await run.wait()

    simulate(scenario)


@pytest.mark.slow
def test_another_timeout_only_fails_the_attempt() -> None:
    """Even after a timer has fired."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow("timed/failing_later")
            await cluster.advance("61m")
            assert (await run.info())["attempt"] > 1

    simulate(scenario)


@pytest.mark.slow
def test_a_timer_outlasts_the_cancellation_of_its_run() -> None:
    """It still limits the cleanup."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            run = await client.start_workflow("timed/cleaning")
            await cluster.advance("30m")
            await run.cancel()
            await cluster.advance("29m")
            assert (await states(run))["signal cleaned"] == "waiting"
            await cluster.advance("2m")
            assert not (await run.timeline())["is_waiting"]

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_timers_fire_on_real_loops(endpoint: str, run_loop: Any) -> None:
    """Also those that are too short to be recorded, and around a child."""
    queue = f"real-{run_loop.__module__}"

    @workflow(queue)
    async def flow(run: Run) -> list[bool]:
        child = partial(run.child, "child", "nobody/works")
        return [await form(child, s) for s in (0.1, 0.01) for form in FORMS["on_asyncio"]]

    async def main() -> Any:
        async with tremula.open_asyncio_client(endpoint) as client:
            worker = asyncio.create_task(client.work(queue, [flow]))
            try:
                return await (await client.start_workflow(flow)).wait(timeout=LONG)
            finally:
                worker.cancel()

    assert run_loop(main()) == [True] * 8


def test_a_timer_that_beat_a_step_also_wins_in_a_replay(endpoint: str) -> None:
    """There the step's result is available at once."""
    alerted = asyncio.Event()

    @workflow("slow-step")
    async def flow(run: Run) -> bool:
        step = asyncio.create_task(run.step("slow", alerted.wait))
        was_slow = await timed_flows.wait(lambda: step, RECORDED_S)
        alerted.set()
        await step
        await run.sleep("replay", "1ms")
        return was_slow

    assert run_on_asyncio(endpoint, flow) is True


@pytest.mark.parametrize("change", ["step", "duration", "removal"])
async def test_a_timer_that_has_fired_survives_a_deploy(endpoint: str, change: str) -> None:
    """The replay takes the same path."""
    deployed: set[str] = set()

    @workflow(f"timer-deploy-{change}")
    async def flow(run: Run) -> bool:
        if "step" in deployed:
            await run.step("added", abs, 1)
        if "removal" in deployed:
            is_late = await run.wait_for_signal("never", timeout="1h") is None
        else:
            with trio.move_on_after(HOUR_S if "duration" in deployed else RECORDED_S) as scope:
                await run.wait_for_signal("never")
            is_late = scope.cancelled_caught
        await run.wait_for_signal("go")
        return is_late

    async def has_timed_out() -> bool:
        return "signal go" in await states(handle)

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        await until(has_timed_out)
        await suspended(handle)
        deployed.add(change)
        await handle.signal("go")
        assert await handle.wait(timeout=LONG) is True


async def test_only_the_first_long_timer_is_logged(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A correct program must not fill the log."""

    @workflow("logged-timers")
    async def flow(run: Run, seconds: int) -> None:
        await timed_flows.fail_after(partial(run.wait_for_signal, "go"), seconds)

    async with working(endpoint, flow) as client:
        for seconds, warnings in (600, 0), (HOUR_S, 1), (HOUR_S, 1):
            await suspended(await client.start_workflow(flow, seconds))
            assert caplog.text.count("matched by its duration") == warnings


@pytest.mark.slow
async def test_timers_do_not_count_as_waits(endpoint: str) -> None:
    """Each of the most waits that a run may have can have timers."""

    @workflow("many-timers")
    async def flow(run: Run) -> None:
        async with trio.open_nursery() as tasks:
            for number in range(ENTRIES_WAITING_MAX):
                wait = partial(run.wait_for_signal, f"s{number}")
                tasks.start_soon(timed_flows.move_on_after, wait, HOUR_S)

    async with working(endpoint, flow) as client:
        await suspended(await client.start_workflow(flow))
