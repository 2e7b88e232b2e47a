"""`client.hook_worker` runs hooks in the test's own process."""

import asyncio
import bdb
import re
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import trio

from examples.box_office import seats
from tests.harness.cli_node import run, running_node
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S, until_sync
from tremula import (
    Change,
    Client,
    Decline,
    Effect,
    HookContext,
    Malformed,
    hook,
    open_client,
    open_trio_client,
    put,
)
from tremula.runtime.calls.failures import failure_of
from tremula.testing import LocalCluster

LONG = "90s"
SHORT_LEASE = "[limits.hooks]\nmember_ttl = '4s'\nkeepalive = '500ms'\n"


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Using `httpx`")
def test_the_guides_lifespan(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A route calls an async hook, which runs on the server's loop."""
    testclient = pytest.importorskip("fastapi.testclient")
    monkeypatch.setenv("TREMULA_ENDPOINTS", address)

    @hook("loops.compare")
    async def loop_id(context: HookContext) -> int:
        assert await context.store.get("nothing") is None
        return id(asyncio.get_running_loop())

    guide = (ROOT / "docs/guides/hook-workers.md").read_text()
    (code,) = re.findall(r"```python\n(from collections.*?)```", guide, re.DOTALL)
    names: dict[str, Any] = {"invoice": loop_id}
    exec(code.replace('"1s"', repr(LONG)), names)

    @names["app"].get("/")
    async def is_same_loop() -> bool:
        return await names["client"].call(loop_id, timeout=LONG) == id(asyncio.get_running_loop())

    with testclient.TestClient(names["app"]) as web:
        assert web.get("/").json() is True
    asyncio.run(names["client"].aclose())


async def test_a_cancelled_trio_program_drains(address: str) -> None:
    """The running hook commits, on the program's loop."""
    token = trio.lowlevel.current_trio_token()
    scope = trio.CancelScope()

    @hook("drain.in")
    async def drains(context: HookContext) -> Effect:
        scope.cancel()
        await context.store.get("nothing")
        return put("drained", trio.lowlevel.current_trio_token() is token)

    async with open_trio_client(address) as client:
        with scope:
            async with client.hook_worker(drains, grace=LONG):
                await client.publish("drain.in", b"")
                await trio.sleep_forever()
        assert await client.get("drained", bool) is True


@pytest.mark.slow
def test_start_worker_sees_patches(
    local_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It runs a group with calls and a timer, and a hook on keys."""
    changes = []

    @hook(keys="interest/", on_reset=lambda context: changes.append("reset"))
    def watches(context: HookContext, change: Change[int]) -> None:
        changes.append(change.new)

    monkeypatch.setattr(seats, "HOLD", "1ms")
    local_cluster.start_worker(seats)
    local_cluster.start_worker(watches, seats.seats)
    client = local_cluster.client
    client.call(seats.reserve, "ann", key="A-1", timeout=LONG)
    until_sync(lambda: changes == ["reset", 1] and client.collection("bookings").get("A-1") is None)
    with pytest.raises(Decline, match="reserve the seat first"):
        client.call(seats.pay, "ann", key="A-1", timeout=LONG)


@pytest.mark.slow
def test_a_pause_is_no_failure(client: Client, gate: threading.Event, caplog: Any) -> None:
    """Each function blocks as at a breakpoint, until the timeouts of all have passed."""
    paused = []
    declare = partial(hook, timeout="2s", max_attempts=1)

    def pause(context: HookContext) -> None:
        paused.append(context.handler)
        gate.wait(TIMEOUT_S)

    @declare("pause.async", loop="asyncio")
    async def on_asyncio(context: HookContext) -> None:
        pause(context)
        for _ in range(20):
            await asyncio.to_thread(int)

    @declare("pause.async", loop="trio")
    async def on_trio(context: HookContext) -> None:
        pause(context)
        for _ in range(20):
            await trio.to_thread.run_sync(int)

    @declare("pause.sync")
    def in_thread(context: HookContext) -> None:
        pause(context)

    with client.hook_worker(on_asyncio, on_trio, in_thread):
        first = client.publish("pause.async", b"")
        until_sync(lambda: len(paused) == 2)
        second = client.publish("pause.sync", b"")
        until_sync(lambda: len(paused) == 3 and "has exceeded its timeout" in caplog.text)
        gate.set()
        for name, revision in zip(paused, (first, first, second), strict=True):
            assert client.wait_handled(name, revision, timeout=LONG).state == "done"


@pytest.mark.parametrize("library", [asyncio, trio])
def test_an_async_hook_times_out(client: Client, library: Any) -> None:
    """Its loop is free, so the time counts."""
    name = f"hangs_on_{library.__name__}"

    @hook(name, name=name, timeout="50ms", max_attempts=1, loop=library.__name__)
    async def hangs(context: HookContext) -> None:
        await library.Event().wait()

    with client.hook_worker(hangs):
        client.wait_handled(name, client.publish(name, b""), timeout=LONG)
    assert "timeout of 50 ms" in str(client.hooks.info(name)["dead_letters"])


def test_quitting_the_debugger_uses_no_attempt(client: Client) -> None:
    """The event waits."""

    @hook("quit.in", max_attempts=1)
    def quits(context: HookContext) -> None:
        raise bdb.BdbQuit

    with client.hook_worker(quits):
        client.publish("quit.in", b"")
        attempts = until_sync(lambda: client.hooks.history("quits")["attempts"])
    assert attempts[0]["outcome"] == "not_yet"
    assert "client.hook_worker" in failure_of(bdb.BdbQuit()).error  # in a supervised process


@pytest.mark.slow
def test_a_hook_that_outlasts_its_lease_holds_only_its_key(
    tmp_path: Any, gate: threading.Event
) -> None:
    """The node drops the session. The event runs again once the first call has returned."""
    calls = []
    nodes: list[Any] = []

    @hook("stuck.in")
    def sticks(context: HookContext) -> None:
        calls.append(context.key)
        if context.key == "a":
            gate.wait(TIMEOUT_S)
        context.store.increment(f"calls/{context.key}")

    with (
        running_node(tmp_path, SHORT_LEASE, nodes.append) as address,
        open_client(address) as client,
        client.hook_worker(sticks),
    ):
        first = client.publish("stuck.in", b"", key="a")
        until_sync(lambda: calls)
        services = nodes[0].hooks.runtime.service.worker_services
        service = until_sync(lambda: services[-1:])[0]
        (runner,) = service.runners.values()
        runner._send.__self__.receive = lambda messages: None  # its heartbeats are lost
        until_sync(lambda: service not in services)
        client.wait_handled("sticks", client.publish("stuck.in", b"", key="b"), timeout=LONG)
        assert calls.count("a") == 1
        gate.set()
        client.wait_handled("sticks", first, timeout=LONG)
        assert client.get("calls/a", int) == 1


@pytest.mark.slow
def test_a_key_waits_for_the_attempt_of_an_earlier_block(
    tmp_path: Any, gate: threading.Event, caplog: Any
) -> None:
    """Otherwise that attempt would write its stale value last."""
    began = threading.Event()
    written = []

    @hook(keys="late/")
    def mirror(context: HookContext, change: Change[int]) -> None:
        if not began.is_set():
            began.set()
            gate.wait(TIMEOUT_S)
        written.append(change.new)

    with running_node(tmp_path, SHORT_LEASE) as address, open_client(address) as client:
        client.put("late/a", 1)
        with client.hook_worker(mirror, grace="1ms"):
            assert began.wait(TIMEOUT_S)
        client.put("late/a", 2)
        with client.hook_worker(mirror):
            until_sync(lambda: written or "waits for an earlier attempt" in caplog.text)
            assert not written
            gate.set()
            until_sync(lambda: 2 in written)
    assert written[-1] == 2
    assert "('late/a') has ended late" in caplog.text


@pytest.mark.slow
def test_a_reset_waits_for_the_attempt_of_an_earlier_block(
    tmp_path: Any, gate: threading.Event, caplog: Any
) -> None:
    """Otherwise that attempt would write to the emptied mirror."""
    began = threading.Event()
    steps = []

    def clear(context: HookContext) -> None:
        steps.append("reset")

    @hook(keys="late/", on_reset=clear)
    def mirror(context: HookContext, change: Change[int]) -> None:
        began.set()
        gate.wait(TIMEOUT_S)
        steps.append("write")

    with running_node(tmp_path, SHORT_LEASE) as address, open_client(address) as client:
        client.put("late/a", 1)
        with client.hook_worker(mirror, grace="1ms"):
            assert began.wait(TIMEOUT_S)
        steps.clear()
        client.hooks.resync("mirror")
        with client.hook_worker(mirror):
            until_sync(lambda: steps or "waits for an earlier attempt" in caplog.text)
            assert not steps
            gate.set()
            until_sync(lambda: steps.count("write") >= 2)
    assert steps[:2] == ["write", "reset"]


@pytest.mark.slow
def test_closing_the_client_ends_the_worker(tmp_path: Any, gate: threading.Event) -> None:
    """It does not wait for a function beyond the grace period."""
    began = threading.Event()

    @hook("close.in")
    def lingers(context: HookContext) -> None:
        began.set()
        gate.wait()

    with (
        running_node(tmp_path, SHORT_LEASE) as address,
        open_client(address) as client,
        client.hook_worker(lingers, grace="1ms"),
    ):
        client.publish("close.in", b"")
        assert began.wait(TIMEOUT_S)
        client.close()
        until_sync(lambda: all(each.name != "tremula-hooks" for each in threading.enumerate()))


def test_a_hook_that_cannot_run_fails_the_start(client: Client) -> None:
    """That includes one beside a valid hook."""
    valid = hook("refused.in", name="valid")(lambda context: None)
    namesake = hook("refused.in", name="valid")(lambda context: None)
    local = hook("refused.in", name="local", scope="node")(lambda context: None)
    for hooks, text in (
        ([], "expected functions"),
        (["billing"], "got 'billing'"),
        ([re], "got <module 're'"),
        ([valid, namesake], "several hooks have this name"),
        ([local], "only to hooks on nodes"),
        ([valid, local], "only to hooks on nodes"),
    ):
        with pytest.raises(Malformed, match=text), client.hook_worker(*hooks):
            pass


@pytest.mark.slow
def test_the_cli_knows_about_workers(address: str, client: Client) -> None:
    """A dry run takes place in the worker. Without one, the commands say what is missing."""

    @hook("tested.in")
    def tested(context: HookContext) -> None:
        context.store.put("was_dry", context.dry_run)

    cli = partial(run, "hook", environment={"TREMULA_ENDPOINTS": address})
    with client.hook_worker(tested, grace=LONG):
        revision = client.publish("tested.in", b"")
        client.wait_handled("tested", revision, timeout=LONG)
        dry_run = partial(cli, "test", "tested", "--run", f"--against={revision}..")
        client.hooks.disable("tested")
        assert "would put was_dry true" in dry_run().out
        client.hooks.enable("tested")
        assert "no worker" not in cli("list", "--search=tested").out
    assert client.get("was_dry", bool) is False
    assert "no worker" in cli("list", "--search=tested").out
    assert "no worker" in cli("info", "tested").out
    assert "Start its worker" in dry_run().err
