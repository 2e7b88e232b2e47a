"""Workflow functions on a real node, in worker programs and in its handler host."""

import asyncio
import itertools
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

import tremula
from tests.harness.cli_node import run as cli
from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT
from tests.harness.waiting import until, until_sync
from tests.tremula.workflows.workers import LONG, connect, fails, suspended, working
from tremula import (
    BlockingRun,
    GiveUp,
    On,
    Run,
    StepFailed,
    WithEffects,
    put,
    workflow,
)
from tremula.runtime.tasks import tracing

EXAMPLE = ROOT / "examples/order_flow/order_flow.py"
ON_NODE = """
import asyncio, sys
from tremula import StepFailed, workflow

@workflow("node")
def blocking(run, n):
    run.sleep("nap", "1ms")
    return run.step("add", lambda: n + 1)

@workflow("node")
async def on_asyncio(run):
    return await asyncio.gather(run.child("c", blocking, 1), run.step("s", asyncio.sleep, 0.001, 3))

async def await_cancelled():
    task = asyncio.create_task(asyncio.sleep(1))
    task.cancel()
    await task

def ambiguous() -> bytes | str:
    return b"ab"

@workflow("node")
async def fail_unusually(run):
    errors = []
    for function in (iter(()).__next__, sys.exit, await_cancelled, ambiguous):
        try:
            await run.step("fail", function, max_attempts=1)
        except StepFailed as failure:
            errors.append(failure.error)
    return errors
"""


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("workflows")
    (directory / "on_node.py").write_text(ON_NODE)
    (directory / "order_flow.py").write_text(EXAMPLE.read_text())
    with running_node(directory, '[hooks]\nmodules = ["on_node", "order_flow"]\n') as address:
        yield address


@pytest.mark.slow
def test_workflows_run_on_the_node(endpoint: str) -> None:
    """Sync and asyncio functions run in the handler host, and an event starts one run per key."""
    with tremula.open_client(endpoint) as client:
        assert client.start_workflow("node/on_asyncio").wait(timeout=LONG) == [2, 3]
        created = tremula.publish("orders.created", ["a", "b"], key="1")
        client.txn([], [created, tremula.publish("payments.received", b"", key="1"), created])
        until_sync(
            lambda: any(each["queue"] == "orders" and each["ended"] for each in client.queues())
        )
        assert client.find_run("orders/fulfil", "1").wait(timeout=LONG) == ["label-a", "label-b"]
        assert len(client.queue("orders").find(name="fulfil")) == 1
    assert len(EXAMPLE.read_text().splitlines()) <= 25


def test_asyncio_tasks_wait_and_work_concurrently(endpoint: str) -> None:
    """A sleep ends while another task's step runs, and a timeout cancels a step."""

    async def main() -> None:
        woke = asyncio.Event()

        async def nap(run: Run) -> None:
            await run.sleep("nap", "1ms")
            woke.set()

        @workflow("asyncio")
        async def flow(run: Run) -> list[int]:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(nap(run))
                tasks.create_task(run.step("slow", woke.wait))
                tasks.create_task(run.sleep("long", "700ms"))
            with pytest.raises(StepFailed, match="TimeoutError"):
                await run.step("hang", asyncio.Event().wait, timeout="1ms", max_attempts=1)
            return await asyncio.gather(*(run.step("each", abs, -n) for n in range(3)))

        async with tremula.open_asyncio_client(endpoint) as client:
            worker = asyncio.create_task(client.work("asyncio", [flow]))
            assert await (await client.start_workflow(flow)).wait(timeout=LONG) == [0, 1, 2]
            worker.cancel()

    asyncio.run(main())


async def test_only_the_end_or_a_cancellation_runs_cleanup_steps(endpoint: str) -> None:
    """A suspension is invisible to `except` and `finally`, and a cancellation reaches children."""
    calls: list[str] = []

    @workflow("cleanup")
    async def nested(run: Run, depth: int) -> None:
        try:
            await (run.child("inner", nested, depth - 1) if depth else run.sleep("long", "1d"))
        except Exception:
            calls.append("wrong")
        finally:
            await run.sleep("cool down", "1ms")
            await run.step("clean", calls.append, f"clean {depth}")

    async with working(endpoint, nested) as client:
        handle = await client.start_workflow(nested, 1)
        await suspended(handle)
        child = client.job("cleanup", (await client.queue("cleanup").find())[-1])
        await suspended(child)
        assert not calls
        assert [await handle.cancel(), await handle.cancel()] == [True, False]
        await fails(handle, "cancelled")
        await fails(child, "cancelled")
    assert sorted(calls) == ["clean 0", "clean 1"]


async def test_a_step_that_is_interrupted_has_no_effects(endpoint: str) -> None:
    """A stopping worker runs no cleanup, and a cancellation discards the running step's effects."""
    started, release = [], threading.Event()

    def slow() -> tremula.Effect:
        started.append(1)
        while not release.wait(0.01):
            pass
        return put("interrupted", "")

    @workflow("interrupted")
    def flow(run: BlockingRun) -> None:
        try:
            run.step("slow", slow)
        finally:
            run.step("clean", put, "cleaned", "")

    async with working(endpoint, flow) as client:
        await client.start_workflow(flow, id="1")
        await until(lambda: started)
    async with working(endpoint, flow) as client:
        await until(lambda: len(started) == 2)
        assert await client.get("cleaned") is None  # the worker's exit was not the run's end
        handle = await client.find_run(flow, "1")
        await handle.cancel()
        release.set()
        await fails(handle, "cancelled")
        assert await client.get("interrupted") is None
        assert await client.get("cleaned")


async def test_a_deploy_may_change_the_steps_but_not_their_kinds(endpoint: str) -> None:
    """Steps are matched by name, and a mismatch keeps the run for the next deploy."""
    calls: list[str] = []

    def version(steps: str, sleeps: str = "") -> Any:
        @workflow("deploy")
        async def flow(run: Run) -> None:
            for name in sleeps:
                await run.sleep(name, "1ms")
            for name in steps:
                await run.step(name, calls.append, name)
            await run.wait_for_signal("go")

        return flow

    async with working(endpoint, version("abc")) as client:
        await suspended(await client.start_workflow("deploy/flow", id="1"))
    async with working(endpoint, version("bc", "a")) as client:
        handle = await client.find_run("deploy/flow", "1")
        await handle.signal("go")
        await fails(handle, "rename it")
    async with working(endpoint, version("cda")) as client:
        await client.job("deploy", handle.id).retry()
        await client.job("deploy", handle.id).wait(timeout=LONG)
    assert calls == list("abcd")


@pytest.mark.parametrize(
    ("deployed", "expected"),
    [
        ("reserve ask ship", "release"),
        ("reserve ship", "release"),
        ("ask", ""),
        ("reserve loop", "release"),
        ("reserve reply ship", "release"),
        ("added reserve ask go ship", "added release"),
        ("check reserve ask go ship", "check release"),
        ("check reserve ship", "check release"),
    ],
)
async def test_a_cancellation_survives_a_deploy(
    endpoint: str, deployed: str, expected: str
) -> None:
    """New calls before the recorded ones run, and the first one after them is cancelled."""
    calls: list[str] = []

    def version(names: str) -> Any:
        @workflow("redeploy")
        async def flow(run: Run) -> None:
            is_reserved = False
            try:
                for name in names.split():
                    while name == "loop":
                        await run.sleep(name, "1d")
                    if name in ("go", "reply"):
                        (await run.wait_for_signal(name)).content()
                        continue
                    result = await run.step(name, calls.append, name)
                    if name == "check" and result:
                        return
                    is_reserved |= name == "reserve"
            finally:
                if is_reserved:
                    await run.wait_for_signal("clean")
                    await run.step("release", calls.append, "release")

        return flow

    async with working(endpoint, version("reserve ask go ship")) as client:
        await suspended(await client.start_workflow("redeploy/flow", id=deployed))
    async with working(endpoint, version(deployed)) as client:
        handle = await client.find_run("redeploy/flow", deployed)
        await handle.signal("clean")
        await handle.cancel()
        await fails(handle, "cancelled")
    assert calls == ["reserve", "ask", *expected.split()]


async def test_a_retry_repeats_only_what_ended_the_run(endpoint: str) -> None:
    """Completed children and handled failures stay as they are."""
    calls, broken = [], {"handled", "b"}

    def attempt(name: str) -> str:
        calls.append(name)
        if name in broken:
            raise GiveUp("broken")
        return name

    @workflow("retry")
    async def child(run: Run, name: str) -> str:
        return await run.step("attempt", attempt, name)

    @workflow("retry")
    async def parent(run: Run) -> list[str]:
        (failure,) = await run.map("first", child, ["handled"], return_exceptions=True)
        assert "broken" in failure.error
        return await run.map("second", child, "abc", concurrency=2)

    async with working(endpoint, parent, child) as client:
        handle = await client.start_workflow(parent)
        await fails(handle, 'step "second" failed: job .* broken')
        broken.clear()
        await handle.retry()
        assert await handle.wait(timeout=LONG) == list("abc")
    assert sorted(calls) == ["a", "b", "b", "c", "handled"]


async def test_any_error_of_a_step_fails_only_that_step(endpoint: str) -> None:
    """Neither does the run hang, nor do the job's retries exceed the step's `max_attempts`."""
    async with tremula.open_trio_client(endpoint) as client:
        errors = await (await client.start_workflow("node/fail_unusually")).wait(timeout=LONG)
    reasons = "StopIteration", "SystemExit", "was cancelled", "bytes would be read as str"
    for reason, error in zip(reasons, errors, strict=True):
        assert reason in error


@pytest.mark.slow
async def test_children_are_started_and_collected_in_pages(endpoint: str) -> None:
    """Results keep their order across several requests."""

    @tremula.job("pages")
    async def double(job: Any) -> int:
        return 2 * job.content()

    @workflow("pages")
    async def parent(run: Run) -> list[int]:
        with pytest.raises(StepFailed, match="cannot be stored"):
            await run.child("large", double, "x" * 600_000)
        return await run.gather("none", []) + await run.map("all", double, range(1_100))

    async with working(endpoint, parent, double) as client:
        handle = await client.start_workflow(parent)
        assert await handle.wait(timeout=LONG) == list(range(0, 2_200, 2))


@pytest.mark.slow
async def test_waits_miss_nothing_far_back_or_across_restarts(endpoint: str) -> None:
    """Events, key changes and signals arrive once each and in order, from the starting event on."""

    @workflow("waits", on="waits.start")
    async def collect(run: Run, seen: list[Any]) -> list[Any]:
        if not seen:
            await run.wait_for_signal("go")
        sources = On.event("tick.*", key="k"), On.key("watched"), On.signal("note")
        if message := await run.first("next", *sources, timeout="1ms"):
            await run.restart([*seen, message.content()])
        return seen

    async with working(endpoint, collect) as client:
        await until(lambda: client.groups(search="collect-start"))
        await client.publish("tick.a", "too early", key="k")
        await client.publish("waits.start", [], key="1")
        for _ in range(7):
            await client.txn([], [tremula.publish("noise", b"", key="k")] * 1_000)
        await until(client.queue("waits").find)
        handle = await client.find_run(collect, "1")
        await client.publish("tick.a", 1, key="k")
        await handle.signal("note", 2)
        await client.put("watched", "3")
        await client.publish("tick.a", "another key", key="l")
        await client.publish("tick.b", 4, key="k")
        await handle.signal("go")
        assert await handle.wait(timeout=LONG) == [1, 2, 3, 4]
        assert len((await handle.timeline())["entries"]) == 2


async def test_a_schedule_starts_runs_and_steps_continue_the_trace(endpoint: str) -> None:
    """A missing input leaves the parameter's default."""
    trace, seen = f"00-{'a' * 32}-{'b' * 16}-01", []

    @workflow("scheduled")
    async def flow(run: Run, label: str = "default") -> WithEffects[str]:
        seen.append((label, await run.step("trace", tracing.current)))
        return WithEffects(label, [tremula.publish(f"scheduled.{label}", b"")])

    async with working(endpoint, flow) as client:
        handle = await client.with_meta(traceparent=trace).start_workflow(flow, "traced")
        assert await handle.wait(timeout=LONG) == "traced"
        (event,), *_ = await client.request("events.query", [{"pattern": "scheduled.traced"}])
        assert event[8][:35] == seen[0][1][:35] == trace[:35]
        await client.schedules.add("yearly", "0 0 1 1 *", tremula.start_workflow(flow))
        await client.schedules.run("yearly")
        await until(lambda: ("default", None) in seen)


@pytest.mark.slow
async def test_a_run_resumes_from_a_backup(tmp_path: Path) -> None:
    """Its steps, waits and signals are restored, and a wait looks back across the restore."""
    calls, backup = [], str(tmp_path / "backup")

    @workflow("backup")
    async def flow(run: Run) -> list[Any]:
        await run.step("once", calls.append, 1)
        messages = await run.wait_for("b"), await run.wait_for("a"), await run.wait_for_signal("s")
        return [each.content() for each in messages] + [await run.wait_for("c.*", timeout="1ms")]

    with running_node(tmp_path) as address:
        async with working(address, flow) as client:
            await suspended(handle := await client.start_workflow(flow, id="1"))
            await client.publish("a", 2)
            await handle.signal("s", 3)
        done = await trio.to_thread.run_sync(cli, "backup", "create", backup, "-e", address)
        assert done.code == 0, done.err
    (tmp_path / "data").rename(tmp_path / "lost")
    config = str(tmp_path / "node.toml")
    done = await trio.to_thread.run_sync(cli, "backup", "restore", backup, "--config", config)
    assert done.code == 0, done.err
    with running_node(tmp_path) as address:
        async with working(address, flow) as client:
            await client.publish("b", 1)
            assert await (await client.find_run(flow, "1")).wait(timeout=LONG) == [1, 2, 3, None]
    assert calls == [1]


@pytest.mark.slow
async def test_an_event_over_the_workers_quota_is_received_later(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Its copy is charged, and a refusal neither loses it nor uses up an attempt."""

    @workflow("quota")
    def flow(run: BlockingRun) -> int:
        return sum(len(run.wait_for("large", look_back=False).event.payload) for _ in range(2))

    with running_node(tmp_path) as address:
        async with tremula.open_trio_client(address) as first:
            root = (await first.tokens.create("root", ["admin"]))["token"]
        async with connect(address, root) as admin:
            grants = ["jobs.work:quota", "topics.read:large"]
            worker = await admin.tokens.create("worker", grants, quota_bytes=50_000)
            handle = await admin.start_workflow(flow, max_attempts=1)
            async with working(address, flow, token=worker["token"]):
                for _ in range(2):
                    await suspended(handle)
                    await admin.publish("large", bytes(30_000))
                await until(lambda: "quota" in caplog.text)
                await admin.tokens.change("worker", quota_bytes=70_000)
                await handle.retry()  # only to skip the delay
                assert await handle.wait(timeout=LONG) == 60_000


async def test_a_lone_run_needs_no_commit_to_be_fetched_or_begun(endpoint: str) -> None:
    """A step's event is in the log entry right after the submission."""

    @workflow("lone")
    def flow(run: BlockingRun) -> str | None:
        run.step("s", tremula.publish, "lone.step", b"")
        return run.id

    async def is_adjacent() -> bool:
        handle = await client.start_workflow(flow, id=(run_id := str(next(ids))))
        assert await handle.wait(timeout=LONG) == run_id
        events, *_ = await client.request("events.query", [{}, handle.id, 2])
        return bool(events[1][10] == events[0][10] + 1)

    ids = itertools.count()
    async with working(endpoint, flow) as client:
        await until(is_adjacent)  # the node's own entries may come between them


async def _share_a_name(run: Run) -> None:
    async def branch() -> None:
        await run.step("same", int)

    async with trio.open_nursery() as tasks:
        tasks.start_soon(branch)
        tasks.start_soon(branch)


async def _forget_await(run: Run) -> None:
    run.step("lost", int).close()


MISTAKES = {
    "object is not JSON": lambda run: run.step("s", object),
    "put it under a key": lambda run: run.step("s", lambda: "x" * 2**20),
    "WithEffects": lambda run: run.step("s", lambda: (1, put("k", ""))),
    "effects refused": lambda run: run.step("s", tremula.publish, "hooks.x", "", max_attempts=1),
    "cannot use the run": lambda run: run.step("s", run.sleep, "t", "1s"),
    "two tasks": _share_a_name,
    "put await": _forget_await,
    "no if_exists": lambda run: run.child("c", "q/n", unique=True, if_exists="cancel"),
    "debounce=None": lambda run: run.child("c", "q/n", debounce="1s"),
    "was refused": lambda run: run.wait_for("a..b"),
    "expected a duration": lambda run: run.sleep("s", "soon"),
    "with @workflow or @job": lambda run: run.map("m", print, [1]),
    "no option": lambda run: run.step("s", int, retries=1),
}


@pytest.mark.slow
async def test_mistakes_end_the_run_with_their_reason(endpoint: str) -> None:
    """A mistake that would repeat is reported at once, without the job's retries."""

    @workflow("mistakes")
    async def flow(run: Run, mistake: str) -> None:
        await MISTAKES[mistake](run)

    async with working(endpoint, flow) as client:
        for mistake in MISTAKES:
            await fails(await client.start_workflow(flow, mistake), mistake)
        await fails(await client.start_workflow(flow, 1), "the input does not fit")


@pytest.mark.slow
async def test_grants_veto_rules_and_quotas_cover_journals(tmp_path: Path) -> None:
    """A run can do and reveal no more than the grants of its worker and its reader allow."""
    actions = {
        "topics.read": lambda run: run.wait_for("secret.topic"),
        "keys.read": lambda run: run.wait_for_key("secret"),
        "keys.write": lambda run: run.step("s", put, "secret", "", max_attempts=1),
        "jobs.read": lambda run: run.child("c", "blind/n"),
        "frozen-keys": lambda run: run.step("s", put, "own/frozen", "", max_attempts=1),
        "closed-queue": lambda run: run.child("c", "closed/n"),
        "quota": lambda run: run.step("s", lambda: "x" * 60_000, max_attempts=1),
    }

    @workflow("narrow")
    async def flow(run: Run, action: str) -> None:
        await actions.get(action, lambda run: run.wait_for_key("own/k3y"))(run)

    grants = ["jobs.work:narrow", "jobs.submit:*", "jobs.read:closed"]
    grants += ["keys.read:own/", "keys.write:own/"]
    with running_node(tmp_path) as address:
        async with tremula.open_trio_client(address) as first:
            root = (await first.tokens.create("root", ["admin"]))["token"]
        async with connect(address, root) as admin:
            worker = await admin.tokens.create("worker", grants, quota_bytes=50_000)
            reader = await admin.tokens.create("reader", ["jobs.read:narrow"])
            await admin.vetoes.set("frozen-keys", "false", keys="own/frozen")
            await admin.vetoes.set("closed-queue", "false", queues="closed")
        async with working(address, flow, token=worker["token"]) as client:
            for action in actions:
                await fails(await client.start_workflow(flow, action, max_attempts=1), action)
            with pytest.raises(tremula.Vetoed):
                await client.job("closed", 1).signal("s")
            handle = await client.start_workflow(flow, "allowed")
            await client.put("own/k3y", "s3cr3t")
            await handle.wait(timeout=LONG)
            assert "s3cr3t" in repr(await handle.timeline())
        async with connect(address, reader["token"]) as client:
            seen = repr(await client.job("narrow", handle.id).timeline())
            assert "s3cr3t" not in seen
            assert "k3y" not in seen
            with pytest.raises(tremula.Forbidden):
                await client.job("narrow", handle.id).signal("s")
