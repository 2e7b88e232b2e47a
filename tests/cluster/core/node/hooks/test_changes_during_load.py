"""Files that change while a node loads its hooks. An imported module makes the changes."""

import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from cluster.core.config import NodeConfig, load
from cluster.core.node.hooks.reload import HookReload
from cluster.core.system.blocking import in_thread
from hooks.execution.generation import HookEnvironment
from hooks.execution.runtime import HookRuntime
from tests.harness.waiting import until
from tests.hooks.execution.runtimes import LIMITS, running
from tests.hooks.fake_cluster import FakeCluster, FakePort
from tests.hooks.workbench import ListLog
from tremula.file_watch import REWRITES_MAX

pytestmark = pytest.mark.slow

NODE = '[node]\nname = "a"\ndata_dir = "d"\n[limits.hooks]\nwatch_poll = "10ms"\n[hooks]\n'
DIRECTORY = 'directory = "hooks.d"\n'
HOOK = 'from tremula import hook\n@hook("t", name="{}")\ndef handle(context): pass\n'
TABLE = '[[handlers]]\nname = "table"\npattern = "t"\ntype = "shell"\ncommand = ["true"]\n'
ONCE = """
import os
if os.path.exists("new.py"):
    {}
"""


class Node:
    """The hooks of a node, and whether each of its reloads was accepted."""

    def __init__(self, config: NodeConfig) -> None:
        started_ms = time.time_ns() // 1_000_000 + 1
        variables = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
        port = FakePort(FakeCluster(), "a")
        env = HookEnvironment(
            port=port, environment=variables, limits=LIMITS, module_paths=[str(config.folder)]
        )
        self.runtime = HookRuntime(env, config.hooks, boot_id="1")
        self.log: Any = ListLog()
        self.reloads: list[bool] = []
        self.reload = HookReload(
            config,
            self.runtime,
            environment={},
            blocking=in_thread,
            log=self.log,
            started_ms=started_ms,
        )

    async def runs(self, names: str) -> None:
        await until(lambda: set(self.reload.definitions["handler"]()) == set(names.split()))

    async def settle(self) -> None:
        def is_unchanged() -> bool:
            self.reload.request_reload()
            return "nothing has changed" in str(vars(self.log))

        await until(is_unchanged)


@asynccontextmanager
async def started(config: NodeConfig) -> AsyncIterator[Node]:
    node = Node(config)
    reporting: Any = SimpleNamespace(
        seed_capture=lambda rules: None,
        config_reloaded=lambda is_loaded, *_: node.reloads.append(is_loaded),
    )
    async with running(node.runtime), trio.open_nursery() as nursery:
        nursery.start_soon(node.reload.run, reporting)
        yield node
        nursery.cancel_scope.cancel()


def write(name: str, text: str) -> None:
    """Give all files the same old modification time, as some deployment tools do."""
    Path(name).write_text(text)
    os.utime(name, (1, 1))


def configure(hooks: str) -> NodeConfig:
    Path("node.toml").write_text(NODE + hooks)
    return load(Path("node.toml"), {})


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    os.mkdir("hooks.d")
    write("old.py", HOOK.format("old"))
    write("new.py", HOOK.format("new"))
    write("hooks.d/table.toml", TABLE)


@pytest.mark.costly
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ('os.rename("new.py", "hooks.d/new.py")', "last table old new"),
        ('os.rename("new.py", "old.py")', "last table new"),
        ('os.remove("new.py"); os.remove("hooks.d/table.toml")', "last old"),
    ],
    ids=["added", "changed", "removed"],
)
async def test_a_change_causes_another_load(change: str, expected: str, is_first: bool) -> None:
    """The load has already read the directory and the module when they change."""
    hooks = DIRECTORY + 'modules = ["old"]'
    write("hooks.d/last.py", HOOK.format("last") + ONCE.format(change))
    async with started(configure(hooks if is_first else "")) as node:
        if not is_first:
            configure(hooks)
        await node.runs(expected)
        await node.settle()
        assert node.reloads == [True] * (1 if is_first else 2)


@pytest.mark.parametrize("before", ["", DIRECTORY])
async def test_a_file_that_arrives_during_a_refused_load(before: str) -> None:
    """The module that needs it has arrived first."""
    fails = ONCE.format('os.rename("new.py", "hooks.d/new.py"); raise ImportError')
    async with started(configure(before)) as node:
        await node.settle()
        write("hooks.d/last.py", HOOK.format("last") + fails)
        configure(DIRECTORY)
        await node.runs("last table new")
        assert node.reloads[0] is False


async def test_a_configuration_that_changes_before_the_hooks_load() -> None:
    """A node reads its configuration long before it loads the hooks."""
    write("node.toml", NODE)
    config = load(Path("node.toml"), {})
    configure(DIRECTORY)
    async with started(config) as node:
        await node.runs("table")


@pytest.mark.parametrize("content", ["1", "time.time()"])
async def test_an_import_may_generate_a_watched_file(content: str) -> None:
    """The reloads end, also if the file is different each time."""
    generate = f'import pathlib, time\npathlib.Path("hooks.d/_made.py").write_text(str({content}))'
    write("hooks.d/last.py", HOOK.format("last") + generate)
    async with started(configure(DIRECTORY)) as node:
        await node.settle()
        assert node.reloads == [True] * (REWRITES_MAX - 1)
