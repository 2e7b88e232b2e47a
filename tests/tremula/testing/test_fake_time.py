"""The clock of the fake cluster, and clients that wait for its hooks."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import pytest

from tremula import (
    CallExpired,
    Effect,
    HookContext,
    JobContext,
    Rejected,
    Retry,
    Timeout,
    cancel_timer,
    hook,
    job,
    open_asyncio_client,
    publish,
    publish_later,
    put,
    respond,
)
from tremula.testing import FakeCluster


@hook("tick")
def tick(context: HookContext, word: str) -> Effect:
    if word == "stop":
        return cancel_timer("next", key="k")
    context.store.increment("ticks")
    return publish_later("tick", "", key="k", delay=word or "1m", name="next")


@hook("double", loop="asyncio")
async def double(context: HookContext, number: int) -> int:
    return 2 * number


def test_a_timer_repeats_during_one_advance(fake_cluster: FakeCluster) -> None:
    """Each delay starts a new chain."""
    fake_cluster.client.publish("tick", "")
    fake_cluster.run_hooks(tick)
    assert len(fake_cluster.advance("1h")) == 60
    assert fake_cluster.advance("59999ms") == []
    assert len(fake_cluster.advance("1ms")) == 1


def test_a_timer_can_be_cancelled_after_it_has_fired(fake_cluster: FakeCluster) -> None:
    """It commits nothing."""
    fake_cluster.client.publish_batch([publish("tick", each, key="k") for each in ("0s", "stop")])
    fake_cluster.run_hooks(tick)
    assert fake_cluster.client.get("ticks", int) == 1


@pytest.mark.parametrize(
    ("option", "handled"), [("debounce", [3]), ("throttle", [0, 2, 3])], ids=str
)
def test_shaping_follows_the_clock(
    fake_cluster: FakeCluster, option: str, handled: list[int]
) -> None:
    """Four events arrive two seconds apart."""
    fake_cluster.run_hooks(hook("t", name="h", **{option: "5s"})(lambda context: None))
    runs = []
    for number in range(4):
        fake_cluster.client.publish("t", number)
        runs += fake_cluster.advance("2s")
    assert [run.events[0].content() for run in runs + fake_cluster.advance("1m")] == handled


def test_jobs_follow_the_clock(fake_cluster: FakeCluster) -> None:
    """Delays, retries and unique periods end. A time limit is refused."""

    @job("q", delay="1h", unique="3h")
    def work(job: JobContext) -> None:
        if job.attempt == 1:
            raise Retry("1h")

    client = fake_cluster.client
    client.submit(work)
    history = []
    for _ in range(6):
        fake_cluster.advance("30m")
        ran = fake_cluster.run_jobs(work, raise_errors=False)
        history.append((len(ran), client.submit(work).is_new))
    assert history == [(0, False), (1, False), (0, False), (1, False), (0, False), (0, True)]
    client.submit("q", "late", expires="1m")
    with pytest.raises(Rejected, match='time limit "expires"'):
        fake_cluster.advance("1m")


def test_a_hook_calls_other_hooks(
    fake_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call of its own key waits behind it, and expires."""
    monkeypatch.setenv("TREMULA_STRICT", "false")

    @hook("sum", loop="asyncio")
    async def add(context: HookContext) -> int:
        with pytest.raises(CallExpired):
            await context.client.call(add, timeout="1s", idempotency_key="own")
        calls = [context.client.call(double, n, idempotency_key=str(n)) for n in range(4)]
        return sum(await asyncio.gather(*calls))

    async def main() -> None:
        await fake_cluster.run_hooks_async(add, double)
        async with open_asyncio_client() as client:
            assert await asyncio.gather(client.call(add), client.call(double, 4)) == [12, 8]

    with pytest.raises(Rejected, match="run_hooks first"):
        fake_cluster.client.call(add)
    asyncio.run(main())


def test_the_hooks_of_a_lifespan_can_be_called(fake_cluster: FakeCluster) -> None:
    """They run on the program's loop, until the block ends."""

    @hook("t")
    async def find_loop(context: HookContext) -> int:
        await context.store.get("k")
        return id(asyncio.get_running_loop())

    async def main() -> None:
        async with open_asyncio_client() as client:
            async with client.hook_worker(find_loop):
                assert await client.call(find_loop) == id(asyncio.get_running_loop())
            with pytest.raises(CallExpired):
                await client.call(find_loop)

    asyncio.run(main())


def test_a_request_stays_open_after_its_caller_times_out(fake_cluster: FakeCluster) -> None:
    """Only the first reply counts."""
    client = fake_cluster.client
    request = client.emit("t", "")
    with pytest.raises(Timeout):
        client.reply(request, timeout="1ms")
    fake_cluster.run_hooks(hook("t", name="h")(lambda context: respond(context.event, "first")))
    assert not client.respond(request, "second")
    assert client.reply(request).payload == b"first"


def test_a_call_hides_neither_a_limit_nor_a_failure_of_the_test() -> None:
    """The application may catch the error of the call, so the second is raised at the end."""
    limited = hook("t", name="limited")(lambda context: context.client.members())
    failing = hook("t", name="failing")(lambda context: pytest.fail("not expected"))
    with pytest.raises(pytest.fail.Exception, match="not expected"), FakeCluster() as cluster:  # noqa: PT012
        cluster.run_hooks(limited, failing)
        with pytest.raises(Rejected, match="not_supported"):
            cluster.client.call(limited)
        with pytest.raises(Rejected, match="call_failed"):
            cluster.client.call(failing)


def test_a_raised_hop_limit_covers_other_hooks(fake_cluster: FakeCluster) -> None:
    """Only the loop itself gets a dead letter."""
    loop = hook("t", name="loop", max_hops=40)(lambda context: publish("t", ""))
    follower = hook("t", name="follower")(lambda context: put("hops", context.event.hops))
    fake_cluster.client.publish("t", "")
    runs = fake_cluster.run_hooks(loop, follower, raise_errors=False)
    assert [run.handler for run in runs if run.state == "dead"] == ["loop"]
    assert fake_cluster.client.get("hops", int) == 40


@pytest.mark.parametrize(
    "pattern", ["job.cancelled", "hook.executed", "hook.failed", "hook.registered", "group.*", ">"]
)
def test_a_missing_system_event_is_never_silent(fake_cluster: FakeCluster, pattern: str) -> None:
    """The pattern alone decides, whether or not a node would have emitted one."""
    with pytest.warns(UserWarning, match="which alert handles"):
        fake_cluster.run_hooks(hook(f"hooks.{pattern}", name="alert")(lambda context: None))


def test_a_hook_on_all_topics_gets_the_warning_in_the_log(
    fake_cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    """Its test passes even if warnings are errors."""
    fake_cluster.run_hooks(hook(">", name="audit")(lambda context: None))
    assert "which audit handles" in caplog.text


def test_a_hook_runs_while_any_worker_has_it(fake_cluster: FakeCluster) -> None:
    """The function of a block that has ended no longer runs."""
    client = fake_cluster.client

    def returning(result: str) -> Any:
        @hook("t")
        def answer(context: HookContext) -> str:
            return result

        return answer

    fake_cluster.run_hooks(returning("test"))
    with client.hook_worker(returning("outer")):
        with client.hook_worker(returning("inner")):
            assert client.call("answer") == "inner"
        assert client.call("answer") == "outer"
    assert client.call("answer") == "test"


def test_a_hook_runs_in_the_task_of_an_async_test(fake_cluster: FakeCluster) -> None:
    """Tests rely on that to share a database session that is scoped to the task."""
    tasks = []

    @hook("t")
    async def record(context: HookContext) -> None:
        tasks.append(asyncio.current_task())

    async def run() -> None:
        await fake_cluster.run_hooks_async(record)
        assert tasks == [asyncio.current_task()]

    fake_cluster.client.publish("t", "")
    asyncio.run(run())


def test_a_called_hook_that_cancels_its_task_only_fails(fake_cluster: FakeCluster) -> None:
    """Its caller is not cancelled with it."""

    @hook("t", max_attempts=1)
    async def cancel(context: HookContext) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    fake_cluster.run_hooks(cancel)
    with pytest.raises(Rejected, match="CancelledError"):
        fake_cluster.client.call(cancel)


def test_a_renamed_hook_keeps_its_position_and_timers(fake_cluster: FakeCluster) -> None:
    """A rollback, a split and a merge get a warning."""

    def run(name: str, **options: Any) -> int:
        @hook("t", name=name, **options)
        def remind(context: HookContext) -> Effect:
            return publish_later("t", "", delay="1m", name="again")

        return len(fake_cluster.run_hooks(remind))

    fake_cluster.client.publish("t", "")
    assert [run("old"), run("new", renamed_from="old"), run("new", renamed_from="old")] == [1, 0, 0]
    assert len(fake_cluster.client.timers("new").timers) == 1
    assert fake_cluster.dead_letters("old") == {}
    assert [each.handler for each in fake_cluster.advance("1m")] == ["new"]
    for name, former in ("split", "old"), ("new", "split"), ("old", "new"):
        with pytest.warns(UserWarning, match=f"{name} may repeat events"):
            run(name, renamed_from=former)


@pytest.mark.slow
def test_an_absolute_time_keeps_the_order(fake_cluster: FakeCluster) -> None:
    """The real time that passes between the requests makes no difference."""
    work = job("q", name="work")(lambda job: None)
    client = fake_cluster.client
    with pytest.importorskip("freezegun").freeze_time() as clock:
        at_ms = int(time.time() * 1000) + 60_000
        for number in range(3):
            client.publish_later("t", number, at_ms=at_ms)
            client.submit("q", "work", at=datetime.fromtimestamp(at_ms / 1000, UTC))
            clock.tick()
    assert fake_cluster.run_jobs(work, scheduled=True) == fake_cluster.jobs()
    fake_cluster.advance("1m")
    assert [event.content() for event in fake_cluster.events()] == [0, 1, 2]


def test_a_hook_calls_from_its_threads(
    fake_cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its client also has the patches of the test's client."""

    @hook("sum", max_attempts=1)
    def add(context: HookContext) -> int:
        assert context.client.members() == "patched"
        with ThreadPoolExecutor() as pool:
            return sum(pool.map(lambda number: context.client.call(double, number), range(4)))

    monkeypatch.setattr(fake_cluster.client, "members", lambda: "patched")
    fake_cluster.run_hooks(add, double)
    assert fake_cluster.client.call(add) == 12


def test_hooks_with_one_name_get_their_own_events(fake_cluster: FakeCluster) -> None:
    """Two modules may each have a function `handle`."""
    hooks = [hook(topic, name="handle")(lambda context: None) for topic in "abab"]
    fake_cluster.client.publish_batch([publish(topic, "") for topic in "ab"])
    assert [len(fake_cluster.run_hooks(each)) for each in hooks] == [1, 1, 0, 0]
