"""The handler host with real processes: containing failures and attributing them to a handler."""

import os
import signal
import sys
from pathlib import Path
from subprocess import PIPE, Popen

import pytest
import trio
import trio.testing

from hooks.handlers.host import HostNotStarted
from tests.harness.process_state import is_alive
from tests.harness.waiting import TIMEOUT_S, until, until_sync
from tests.hooks.handlers.host_attempts import (
    KILL_SOON_MS,
    LIMITS,
    LONG_MS,
    TIMED_OUT,
    cancel_once_it_hangs,
    overrun,
    ready_pid,
    run,
    run_attempt,
    running,
)
from tests.hooks.hosts import make_host
from tests.hooks.workbench import ListLog, attempt, definition, write_event
from tremula.effects import put
from tremula.runtime.calls.outcomes import Failed, FailureKind, Outcome, Succeeded

pytestmark = pytest.mark.slow

SAMPLES = "tests.hooks.sample_handlers"


async def test_handlers_return_their_effects() -> None:
    """The results of sync and async handlers arrive as effects, and decorators are reported."""
    async with running(SAMPLES) as host:
        assert await run(host, "returns_effects") == Succeeded((put("seen/k", "1"),))
        outcome = await run(host, "is_async", "hello")
        assert isinstance(outcome, Succeeded)
        assert outcome.effects[0].arguments[:3] == ("seen", None, b"hello")
        found = {function.handler_id: function for function in host.code.functions}
        assert found["returns_effects"].pattern == "hooks.kv.*"
        assert dict(found["returns_effects"].options) == {"priority": 10}


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("raises", "ValueError: no such customer"),
        ("leaves", "SystemExit: enough"),
        ("interrupts", "KeyboardInterrupt: enough"),
        ("interrupts_async", "KeyboardInterrupt: enough"),
        ("interrupts_in_a_nursery", "KeyboardInterrupt: enough"),
        ("raises_a_base", "Enough: it is"),
        ("raises_a_base_async", "Enough: it is"),
        ("returns_rubbish", "returned int"),
        ("returns_a_list_with_rubbish", "list with str in it"),
        ("returns_too_much", "effects of"),
        ("not_there", 'no function "not_there"'),
    ],
)
async def test_a_misbehaving_handler_fails_alone(name: str, error: str) -> None:
    """An exception, an exit or a wrong return value is the failure of that attempt only."""
    async with running(SAMPLES) as host:
        outcome = await run(host, name)
        assert isinstance(outcome, Failed)
        assert outcome.kind is FailureKind.ERROR
        assert error in outcome.error
        assert host.restarts == 0


@pytest.mark.parametrize("name", ["interrupts_the_main_thread", "leaves_a_thread"])
async def test_a_handler_that_affects_other_threads_fails_no_attempt(name: str) -> None:
    """Neither its own attempt nor another handler's fails."""
    async with running(SAMPLES) as host:
        assert await run(host, name) == Succeeded()
        assert await run(host, "sleeps", "0.1") == Succeeded()
        assert host.restarts == 0


async def test_handler_output_is_logged_and_truncated() -> None:
    """A megabyte on stdout blocks nothing, and becomes one truncated log line."""
    log = ListLog()
    async with running(SAMPLES, log=log) as host:
        assert await run(host, "prints_a_megabyte") == Succeeded()
        assert await run(host, "logs") == Succeeded(output="seen revision=1\n")
        assert await run(host, "reads_stdin") == Succeeded((put("stdin", b""),))
        await until(lambda: any(fields.get("line") == "line 999" for _, _, fields in log.lines))
        lines = [str(fields["line"]) for _, _, fields in log.lines if "line" in fields]
        assert max(len(line) for line in lines) == LIMITS.host_log_line_bytes_max
        assert ("warning", "seen", {"revision": "1", "handler": "logs"}) in log.lines


async def test_an_async_handler_is_cancelled_at_its_timeout() -> None:
    """The timeout of an async handler needs no host restart."""
    async with running(SAMPLES) as host:
        outcome = await run(host, "sleeps", "600", timeout_ms=50)
        assert isinstance(outcome, Failed)
        assert outcome.kind is FailureKind.TIMEOUT
        assert host.restarts == 0


async def test_attempts_run_concurrently_after_a_cancellation() -> None:
    """A cancelled attempt does not harm the host, so later attempts still run concurrently."""
    async with running(SAMPLES) as host:
        await run(host, "sleeps", "600", timeout_ms=50)
        async with trio.open_nursery() as nursery:
            for _ in range(9):
                nursery.start_soon(run, host, "sleeps", "600", 30_000)
            await trio.testing.wait_all_tasks_blocked()
            assert await run(host, "sleeps", "0") == Succeeded()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "name", ["ignores_its_stop", "blocks_its_loop", "ignores_cancellation", "holds_the_interpreter"]
)
async def test_a_hanging_handler_is_killed_and_the_others_are_not_blamed(
    name: str, tmp_path: Path
) -> None:
    """Whatever way a handler hangs, it times out, and the others in its process succeed."""

    async def succeed() -> None:
        assert await run(host, "sleeps", "0.4") == Succeeded()

    async with running(SAMPLES, grace_ms=KILL_SOON_MS) as host, trio.open_nursery() as nursery:
        nursery.start_soon(succeed)
        hanging = await overrun(host, name, tmp_path)
    assert isinstance(hanging, Failed)
    assert hanging.kind is FailureKind.TIMEOUT
    assert host.restarts >= 1


async def test_a_handler_that_kills_its_process_is_the_one_that_failed() -> None:
    """If a process with several attempts dies, only the attempt that caused it fails."""
    outcomes: list[tuple[str, Outcome]] = []

    async def note(handler: str, value: str) -> None:
        outcomes.append((handler, await run(host, handler, value)))

    async with running(SAMPLES) as host, trio.open_nursery() as nursery:
        for number in range(12):  # enough to be repeated in groups
            nursery.start_soon(note, "sleeps", f"0.{number % 3}")
        nursery.start_soon(note, "kills_its_process", "0")
    assert [outcome for name, outcome in outcomes if name == "sleeps"] == [Succeeded()] * 12
    (guilty,) = [outcome for name, outcome in outcomes if name != "sleeps"]
    assert isinstance(guilty, Failed)
    assert guilty.kind is FailureKind.CRASH
    assert "SIGKILL" in guilty.error


async def test_a_crashing_handler_is_isolated_until_it_succeeds() -> None:
    """After a crash, a handler runs in the isolation process until it succeeds."""
    async with running(SAMPLES) as host:
        handler = definition(name="crashes_until_the_third_attempt", timeout_ms=LONG_MS)
        first = await run_attempt(host, attempt(handler, number=1))
        assert isinstance(first, Failed)
        main_pid = await ready_pid(host)
        second = await run_attempt(host, attempt(handler, number=2))
        assert isinstance(second, Failed)
        assert host.pid == main_pid, "the second crash did not touch the main process"
        assert await run_attempt(host, attempt(handler, number=3)) == Succeeded()
        assert await run_attempt(host, attempt(handler, number=4)) == Succeeded()


async def test_children_of_a_killed_handler_die_with_it(tmp_path: Path) -> None:
    """The host is a process group of its own and is killed as one."""
    async with running(SAMPLES, grace_ms=KILL_SOON_MS) as host:
        assert isinstance(await overrun(host, "starts_a_child_and_blocks", tmp_path), Failed)
        child = int((tmp_path / "hangs.pid").read_text())
        await until(lambda: not is_alive(child))


async def test_a_cancelled_attempt_leaves_the_others_alone() -> None:
    """Cancelling an async attempt ends it in the host without a restart."""
    async with running(SAMPLES) as host:
        with trio.move_on_after(0.1) as scope:
            await run(host, "sleeps", "600")
        assert scope.cancelled_caught
        assert await run(host, "sleeps", "0") == Succeeded()
        assert host.restarts == 0


async def test_a_cancelled_sync_attempt_is_killed_soon(tmp_path: Path) -> None:
    """An attempt that cannot be cancelled does not overlap its successor, and no other attempt
    fails."""
    async with running(SAMPLES, grace_ms=KILL_SOON_MS) as host:
        pid = await ready_pid(host)
        await cancel_once_it_hangs(host, "ignores_its_stop", tmp_path)
        with trio.fail_after(25):  # before the blocked attempt's own timeout
            assert await run(host, "sleeps", "0.4") == Succeeded()
            await until(lambda: host.restarts > 0)
        assert not is_alive(pid)
        assert host.restarts == 1


async def test_a_handler_that_ignored_its_cancellation_is_isolated(tmp_path: Path) -> None:
    """No failure was reported for it, but its next attempts no longer harm the main process."""
    async with running(SAMPLES, grace_ms=KILL_SOON_MS) as host:
        await cancel_once_it_hangs(host, "ignores_its_stop", tmp_path)
        await until(lambda: host.restarts > 0)
        pid = await ready_pid(host)
        await cancel_once_it_hangs(host, "ignores_its_stop", tmp_path)
        assert await overrun(host, "ignores_its_stop", tmp_path) == TIMED_OUT
        assert await ready_pid(host) == pid


async def test_a_host_killed_from_outside_is_started_again() -> None:
    """An idle host that dies is replaced, and the next attempt just works."""
    async with running(SAMPLES) as host:
        first = await ready_pid(host)
        os.kill(first, signal.SIGKILL)
        await until(lambda: host.pid not in (None, first))
        assert await ready_pid(host) != first
        assert host.restarts == 1


async def test_an_attempt_waits_through_a_failed_restart(tmp_path: Path) -> None:
    """An attempt that arrives while the host cannot start runs after a later start succeeds."""
    broken = tmp_path / "broken"
    file = tmp_path / "fragile.py"
    file.write_text(
        "import os, tremula\n"
        f"tremula.on_startup(lambda: os.path.exists({str(broken)!r}) and os._exit(3))"
    )
    async with running(SAMPLES, files=[str(file)]) as host, trio.open_nursery() as nursery:
        broken.touch()
        os.kill(await ready_pid(host), signal.SIGKILL)
        restarts = await until(lambda: host.restarts)

        async def repair() -> None:
            await until(lambda: host.restarts > restarts, "a restart has failed")
            broken.unlink()

        nursery.start_soon(repair)
        assert await run(host, "sleeps") == Succeeded()


NODE = f"""
import sys, trio
from tests.hooks.handlers.host_attempts import run, running
async def main():
    async with running("{SAMPLES}") as host:
        print(host.pid, host.hooks.template.process.pid, flush=True)
        await run(host, "blocks_its_loop", sys.argv[1], 30_000)
trio.run(main)
"""


def test_a_host_exits_with_its_node(tmp_path: Path) -> None:
    """It does not matter what its handlers do."""
    blocked = tmp_path / "blocked"
    with Popen([sys.executable, "-c", NODE, blocked], stdout=PIPE) as node:
        until_sync(blocked.exists)
        node.kill()
        pids = [int(each) for each in node.communicate()[0].split()]
    until_sync(lambda: not any(map(is_alive, pids)))


async def test_a_module_that_does_not_load_is_reported_and_the_others_serve() -> None:
    """A missing module is reported with the interpreter's message, and does not affect others."""
    modules = ["tests.hooks.no_such_module", SAMPLES]
    async with running(*modules) as host:
        (problem,) = host.code.problems
        assert problem.name == "tests.hooks.no_such_module"
        assert "No module named 'tests.hooks.no_such_module'" in problem.text
        assert any(file.endswith("sample_handlers.py") for file in host.code.files)
        assert await run(host, "sleeps", "0") == Succeeded()


@pytest.mark.parametrize("kind", ["KeyboardInterrupt", "SystemExit", "GeneratorExit"])
async def test_a_module_that_raises_a_base_exception_fails_to_load(
    tmp_path: Path, kind: str
) -> None:
    """The other modules still work."""
    file = tmp_path / "leaves.py"
    file.write_text(f"raise {kind}('enough')\n")
    host = make_host([SAMPLES], ListLog(), files=[str(file)], limits=LIMITS)
    async with trio.open_nursery() as nursery:
        with trio.fail_after(TIMEOUT_S):
            await nursery.start(host.run)
            (problem,) = host.code.problems
            assert problem.text.startswith(f"{kind}: enough")
            assert await run(host, "returns_effects") == Succeeded((put("seen/k", "1"),))
        nursery.cancel_scope.cancel()


async def test_a_module_that_exits_the_process_prevents_startup(tmp_path: Path) -> None:
    """Without a host no handler can run, so startup fails and names the module."""
    file = tmp_path / "leaves.py"
    file.write_text("import os\nos._exit(3)\n")
    host = make_host([], ListLog(), files=[str(file)], limits=LIMITS)
    with (
        trio.fail_after(TIMEOUT_S),
        pytest.raises(HostNotStarted, match=r"ended\): it was at .*leaves"),
    ):
        await host.run()


async def test_unserializable_options_do_not_affect_other_handlers(tmp_path: Path) -> None:
    """They are replaced by a value that no option accepts."""
    file = tmp_path / "odd.py"
    file.write_text(
        "from tremula import hook\n"
        "@hook('x', priority=object(), max_attempts=2**70, batch_max=1)\ndef odd(context): ...\n"
        "@hook(5, name=[])\ndef odder(context): ...\n"
        "@hook('x')\ndef good(context): ...\n"
    )
    host = make_host([], ListLog(), files=[str(file)], limits=LIMITS)
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            await nursery.start(host.run)
            assert [(f.handler_id, f.pattern, f.options) for f in host.code.functions] == [
                ("odd", "x", {"priority": None, "max_attempts": None, "batch_max": 1}),
                ("odder", None, {"name": (), "pattern": 5}),
                ("good", "x", {}),
            ]
            nursery.cancel_scope.cancel()


async def test_finished_attempts_are_not_repeated_when_another_blocks(tmp_path: Path) -> None:
    """Results are sent in batches, but those that finished before the loop was blocked are sent
    before the host is killed. Each handler runs once."""
    note = tmp_path / "note"
    async with running(SAMPLES, grace_ms=KILL_SOON_MS) as host, trio.open_nursery() as nursery:
        handler = definition(name="leaves_a_note", timeout_ms=LONG_MS)
        for revision in range(1, 31):
            event = write_event(revision, value=str(note).encode())
            nursery.start_soon(host.execute, attempt(handler, event))
            if revision == 15:
                nursery.start_soon(run, host, "blocks_its_loop", "0", 2_000)
    assert sorted(map(int, note.read_text().split())) == list(range(1, 31))


async def test_forked_children_inherit_nothing_of_the_host() -> None:
    """They can be terminated, report no outcome, and do not hide a crash until its timeout."""
    async with running("tests.hooks.forking_handlers") as host:
        for name in ("forks", "logs_in_a_child"):
            assert await run(host, name, timeout_ms=30_000) == Succeeded(())
        outcome = await run(host, "crashes_beside_a_child", timeout_ms=30_000)
        assert isinstance(outcome, Failed)
        assert outcome.kind == FailureKind.CRASH
