"""Reloading a configuration with its modules: real handler hosts, real time, a fake cluster."""

import os
from pathlib import Path
from typing import Any

import pytest
import trio

from hooks.configuration.config import parse_hooks
from hooks.configuration.sections import HooksConfig
from hooks.execution import hook_files
from hooks.execution.generation import HookEnvironment
from hooks.execution.runtime import HookRuntime, HooksRefused
from hooks.limits import HookLimits
from tests.harness.process_state import is_alive
from tests.harness.waiting import TIMEOUT_S, until
from tests.hooks.fake_cluster import FakeCluster, FakePort

LIMITS = HookLimits(
    host_grace_ms=100, checkpoint_ms=20, floor_checkpoint_ms=50, assignments_poll_ms=10
)
MODULE = """
from tremula import hook
from tremula import effects

@hook("orders.*", start="earliest", {more})
def note(context):
    return [effects.put("seen/" + context.key, b"{edition}")]
"""


def config(table: dict[str, Any]) -> HooksConfig:
    found, problems = parse_hooks(table)
    assert found is not None, problems
    return found


def write_module(folder: Path, edition: str, more: str = "") -> None:
    (folder / "reloaded_handlers.py").write_text(MODULE.format(edition=edition, more=more))


def runtime(cluster: FakeCluster, first: HooksConfig, folder: Path) -> HookRuntime:
    """Create the runtime of node a, which loads modules from `folder`."""
    surroundings = HookEnvironment(
        port=FakePort(cluster, "a"),
        environment=os.environ,
        module_paths=(str(folder),),
        limits=LIMITS,
    )
    return HookRuntime(surroundings, first, boot_id="1")


def order(cluster: FakeCluster, key: str) -> None:
    cluster.do("publish", "orders.created", key, b"", None, None)


@pytest.mark.slow
async def test_reload_replaces_the_host_only_if_modules_load(tmp_path: Path) -> None:
    """A broken module fails the reload and the old code keeps running.

    A valid module gets a new host, and the old host exits with the old service.
    """
    cluster = FakeCluster()
    write_module(tmp_path, "first")
    modules = config({"modules": ["reloaded_handlers"]})
    hooks = runtime(cluster, modules, tmp_path)
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            await nursery.start(hooks.run)
            await hooks.serve()
            assert hooks.host is not None
            assert hooks.host.code.files == [str(tmp_path / "reloaded_handlers.py")]
            first_pid = hooks.host.pid
            order(cluster, "k1")
            await until(lambda: cluster.value("seen/k1") == b"first")

            (tmp_path / "reloaded_handlers.py").write_text("raise RuntimeError('half-written')")
            with pytest.raises(HooksRefused, match="half-written"):
                await hooks.reload(modules)
            write_module(tmp_path, "bad", more='max_attempts="many"')
            with pytest.raises(HooksRefused, match="max_attempts"):
                await hooks.reload(modules)
            assert hooks.host.pid == first_pid
            order(cluster, "k2")
            await until(lambda: cluster.value("seen/k2") == b"first")

            write_module(tmp_path, "second")
            await hooks.reload(modules)
            assert hooks.host is not None
            assert hooks.host.pid != first_pid
            assert first_pid is not None
            await until(lambda: not is_alive(first_pid))
            order(cluster, "k3")
            await until(lambda: cluster.value("seen/k3") == b"second")
            assert cluster.value("seen/k1") == b"first", "nothing is handled again"
            await hooks.stop()
    members = cluster.describe_group("note")["members"]
    assert members == []


@pytest.mark.slow
async def test_hooks_resume_after_being_disabled_and_enabled(tmp_path: Path) -> None:
    """With enabled = false hooks stop gracefully, and with true they resume at their position."""
    cluster = FakeCluster()
    write_module(tmp_path, "first")
    table = {"modules": ["reloaded_handlers"]}
    hooks = runtime(cluster, config(table), tmp_path)
    with trio.fail_after(TIMEOUT_S):
        async with trio.open_nursery() as nursery:
            await nursery.start(hooks.run)
            await hooks.serve()
            order(cluster, "k1")
            await until(lambda: cluster.value("seen/k1") == b"first")
            await hooks.reload(config({**table, "enabled": False}))
            assert hooks.host is None
            order(cluster, "k2")
            write_module(tmp_path, "second")
            await hooks.reload(config(table))
            await until(lambda: cluster.value("seen/k2") == b"second")
            assert cluster.value("seen/k1") == b"first"
            await hooks.stop()


@pytest.mark.slow
async def test_a_stop_does_not_wait_for_a_reload(tmp_path: Path) -> None:
    """A node can stop while a module is still loading."""
    cluster = FakeCluster()
    write_module(tmp_path, "first")
    modules = config({"modules": ["reloaded_handlers"]})
    hooks = runtime(cluster, modules, tmp_path)
    with trio.fail_after(TIMEOUT_S) as scope:
        async with trio.open_nursery() as nursery:
            await nursery.start(hooks.run)
            await hooks.serve()
            (tmp_path / "reloaded_handlers.py").write_text(
                f"import time\nopen({str(tmp_path / 'loading')!r}, 'w')\ntime.sleep(3600)"
            )
            nursery.start_soon(hooks.reload, modules)
            await until((tmp_path / "loading").exists)
            scope.deadline = trio.current_time() + 15  # before the load times out
            await hooks.stop()
    assert cluster.describe_group("note")["members"] == []


def test_changes_are_detected_by_stamp_and_confirmed_by_contents(tmp_path: Path) -> None:
    """Touching a file changes its stamp but not its contents, and deleting it is a change."""
    first, second = tmp_path / "first.py", tmp_path / "second.toml"
    first.write_text("1")
    (tmp_path / "notes.txt").write_text("none of ours")
    before = hook_files.stamps([], str(tmp_path))
    assert list(before) == [str(first)]
    contents = hook_files.content_digests(before)
    os.utime(first, ns=(1, 1))
    touched = hook_files.stamps([], str(tmp_path))
    assert touched != before
    assert hook_files.content_digests(touched) == contents
    second.write_text("2")
    assert list(hook_files.stamps([], str(tmp_path))) == [str(first), str(second)]
    first.write_text("3")
    assert hook_files.content_digests(before) != contents
    first.unlink()
    assert hook_files.content_digests([str(first)]) == {str(first): None}
    gone = hook_files.stamps([str(first)], None)
    assert gone[str(first)] is None


@pytest.mark.slow
async def test_a_failing_start_up_blocks_no_other_deploy(tmp_path: Path) -> None:
    """Refusing the reload would not help. Its code runs once the callback has recovered."""
    cluster = FakeCluster()
    write_module(tmp_path, "first")
    database = tmp_path / "database"
    connects = f"import os, tremula\ntremula.on_startup(lambda: os.stat({str(database)!r}))"
    (tmp_path / "other_team.py").write_text(connects)
    modules = config({"modules": ["other_team", "reloaded_handlers"]})
    hooks = runtime(cluster, modules, tmp_path)
    async with trio.open_nursery() as nursery:
        await nursery.start(hooks.run)
        await hooks.serve()
        write_module(tmp_path, "second")
        await hooks.reload(modules)
        order(cluster, "k")
        database.touch()
        await until(lambda: cluster.value("seen/k") == b"second")
        await hooks.stop()
