"""Ids, deploys, retries, time and status of runs, on a real node."""

import itertools
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import trio

from tests.harness.cli_node import run as cli
from tests.harness.waiting import until
from tests.tremula.workflows.workers import LONG, fails, suspended, working
from tremula import BlockingRun, GiveUp, JobFailed, On, Run, StepFailed, signal_workflow, workflow


@pytest.mark.slow
async def test_every_run_has_an_id(endpoint: str) -> None:
    """An unrelated event does not match it, and children can be signalled through theirs."""

    @workflow("ids")
    async def child(run: Run, parent: str) -> Any:
        await run.step("hello", signal_workflow, "ids/parent", parent, "hello", run.id)
        return (await run.wait_for_signal("reply")).content()

    @workflow("ids")
    async def parent(run: Run) -> list[Any]:
        seen = [(await run.wait_for("ids.paid", key=run.id)).content()]
        async with trio.open_nursery() as tasks:
            tasks.start_soon(partial(run.child, "named", child, run.id, id="kid"))
            tasks.start_soon(run.child, "unnamed", child, run.id)
            for _ in range(2):
                seen.append((await run.wait_for_signal("hello")).content())
                await run.step("reply", signal_workflow, child, seen[-1], "reply")
        with pytest.raises(StepFailed, match="DuplicateId"):
            await run.child("again", child, run.id, id="kid")
        return seen

    async with working(endpoint, parent, child) as client:
        handle = await client.start_workflow(parent)
        run_id = (await handle.timeline())["run_id"]
        await client.publish("ids.paid", "unrelated", key=str(handle.id))
        await client.publish("ids.paid", "mine", key=run_id)
        paid, *children = await (await client.find_run(parent, run_id)).wait(timeout=LONG)
    assert paid == "mine"
    assert sorted(each[:4] for each in children) == ["kid", "run-"]


@pytest.mark.parametrize("received", [0, 1, 2])
@pytest.mark.parametrize("is_woken_early", [False, True])
async def test_a_wait_can_be_replaced(endpoint: str, received: int, is_woken_early: bool) -> None:
    """Each signal arrives once and in order, wherever the deploy finds the run."""

    def version(wait: Any) -> Any:
        @workflow("replace")
        async def flow(run: Run) -> list[int]:
            return [await run.step("s", int, (await wait(run)).content()) for _ in range(3)]

        return flow

    async with working(endpoint, version(lambda run: run.wait_for_signal("yes"))) as client:
        handle = await client.start_workflow("replace/flow")
        for number in range(received):
            await handle.signal("yes", number)
        await suspended(handle)
    new = version(lambda run: run.first("reply", On.signal("no"), On.signal("yes")))
    async with working(endpoint, new) as client:
        handle = client.job("replace", handle.id)
        if is_woken_early:
            await handle.retry()
            await suspended(handle)
        for number in range(received, 3):
            await handle.signal("no" if is_woken_early else "yes", number)
        assert await handle.wait(timeout=LONG) == [0, 1, 2]


async def test_a_patch_applies_only_to_runs_that_have_not_passed_it(endpoint: str) -> None:
    """A step that an earlier deploy has removed does not confuse it."""

    def version(is_new: bool) -> Any:
        @workflow("patched")
        def flow(run: BlockingRun) -> list[bool]:
            answers = [is_new and run.patched(name) for name in ("top", "also top")]
            if not is_new:
                run.step("removed", int)
            run.step("ship", int)
            answers.append(is_new and run.patched("middle"))
            run.wait_for_signal("go")
            answers.append(run.patched("end"))
            run.sleep("replay", "1ms")
            return [*answers, run.patched("top")]

        return flow

    async with working(endpoint, version(False)) as client:
        await suspended(old := await client.start_workflow("patched/flow"))
    async with working(endpoint, version(True)) as client:
        old, new = client.job("patched", old.id), await client.start_workflow("patched/flow")
        await old.signal("go"), await new.signal("go")
        assert await old.wait(timeout=LONG) == [False, False, False, True, False]
        assert await new.wait(timeout=LONG) == [True] * 5


@pytest.mark.parametrize("is_strict", [False, True])
async def test_a_replay_with_other_arguments_is_reported(
    endpoint: str, is_strict: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The option stops the run before it pays anyone twice. Equal sets and objects are fine."""
    orders = itertools.chain(["ab"], itertools.repeat("ba"))
    paid: list[str] = []

    @workflow(f"arguments-{is_strict}", strict_replay=is_strict)
    async def flow(run: Run) -> None:
        people = next(orders)
        await run.step("same", lambda *_: None, set(people), object(), run.context)
        for person in people:
            await run.step("pay", paid.append, person)
            await run.sleep("pause", "1ms")

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        await (fails(handle, "other arguments") if is_strict else handle.wait(timeout=LONG))
        entries = (await handle.timeline())["entries"]
    assert [each["name"] for each in entries if each["warning"]] == ["pay"]
    assert caplog.text.count(f'"pay" of run {handle.id}') == 1
    assert paid == (["a"] if is_strict else ["a", "a"])


@pytest.mark.slow
async def test_a_waiting_child_keeps_its_slot_in_a_map(endpoint: str) -> None:
    """Also when the dead children are retried."""
    down: set[str] = set()
    counts: list[int] = []
    broken = set("cdef")

    def take_down(host: str) -> None:
        if host in broken:
            raise GiveUp("unreachable")
        down.add(host)
        counts.append(len(down))

    @workflow("rolling")
    async def reboot(run: Run, host: str) -> None:
        await run.step("down", take_down, host)
        await run.sleep("boot", "100ms")
        await run.step("up", down.remove, host)

    @workflow("rolling")
    async def roll(run: Run) -> None:
        await run.map("hosts", reboot, "abcdefgh", concurrency=2)

    async with working(endpoint, roll, reboot) as client:
        await fails(handle := await client.start_workflow(roll), "unreachable")
        broken.clear()
        await handle.retry()
        await handle.wait(timeout=LONG)
    assert len(counts) == 8
    assert max(counts) <= 2


class OutOfStock(Exception):
    pass


async def test_a_compensated_run_continues_only_by_force(endpoint: str) -> None:
    """A plain retry would ship the refunded order. The error's type passes through children."""
    calls: list[str] = []

    def send() -> None:
        if not calls:
            raise OutOfStock("KeyError: not this")
        calls.append("ship")

    @workflow("compensated")
    async def ship(run: Run) -> None:
        await run.step("send", send, max_attempts=1)

    @workflow("compensated")
    async def order(run: Run) -> None:
        try:
            await run.child("ship", ship)
        except StepFailed as failure:
            await run.step("refund", calls.append, f"refund for {failure.error_type}")
            raise

    async with working(endpoint, order, ship) as client:
        await fails(handle := await client.start_workflow(order), "forced retry")
        await handle.retry()
        with pytest.raises(JobFailed) as raised:
            await handle.wait(timeout=LONG)
        assert raised.value.error_type == "OutOfStock"
        retry = partial(cli, "workflow", "retry", "compensated", str(handle.id), "-e", endpoint)
        assert "--force" in (await trio.to_thread.run_sync(retry)).err
        assert calls == ["refund for OutOfStock"]
        assert (await trio.to_thread.run_sync(retry, "--force")).code == 0
        await handle.wait(timeout=LONG)
    assert calls[1:] == ["ship"]


async def test_time_and_status_survive_replays(endpoint: str) -> None:
    """A replay gets the same time, and does not publish an old status again."""
    seen, release = set(), trio.Event()

    @workflow("status")
    async def flow(run: Run) -> bool:
        run.set_status("sleeping")
        seen.add(start := await run.now())
        await run.sleep_until("soon", start + timedelta(milliseconds=200))
        await run.sleep_until("past", start)
        run.set_status({"at": "step"})
        await run.step("slow", release.wait, timeout=timedelta(minutes=1))
        run.set_status("done")
        return await run.now() - start >= timedelta(milliseconds=200)

    async def is_at_step() -> bool:
        return await handle.status() == {"at": "step"}

    async with working(endpoint, flow) as client:
        handle = await client.start_workflow(flow)
        await until(is_at_step)
        release.set()
        assert await handle.wait(timeout=LONG)
        assert await handle.status() == "done"
    assert len(seen) == 1


async def test_a_deadline_cancels_a_run(endpoint: str) -> None:
    """It can clean up. The decorator's applies to runs started by name, and none needs a worker."""
    calls: list[str] = []

    @workflow("deadline", deadline=timedelta(milliseconds=200))
    async def flow(run: Run) -> None:
        try:
            await run.wait_for_signal("never")
        finally:
            await run.step("clean", calls.append, "clean")

    async with working(endpoint, flow) as client:
        await fails(await client.start_workflow("deadline/flow"), "cancelled: DeadlineExceeded")
        await fails(await client.start_workflow("idle/flow", deadline="1ms"), "DeadlineExceeded")
    assert calls == ["clean"]
