"""The complete hook runtime, with real processes, real time and a fake cluster."""

import json
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from hooks.configuration.config import parse_hooks
from hooks.configuration.sections import LoadProblem
from hooks.control.queries import list_handlers
from hooks.execution.generation import HookEnvironment, problems_by_name
from hooks.execution.runtime import HookRuntime, HooksRefused
from pubsub import group_reads
from tests.harness.process_state import is_alive
from tests.harness.waiting import until
from tests.hooks.execution.runtimes import LIMITS, running
from tests.hooks.fake_cluster import FakeCluster, FakePort
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook
from tremula.runtime.loading.registry import Registry

SAMPLES = "tests.hooks.sample_handlers"


def runtime(cluster: FakeCluster, table: dict[str, Any], **options: Any) -> HookRuntime:
    config, problems = parse_hooks(table)
    assert config is not None, problems
    registry = options.pop("registry", None)
    options = {"environment": os.environ, "limits": LIMITS, **options}
    surroundings = HookEnvironment(port=FakePort(cluster, "a"), **options)
    return HookRuntime(surroundings, config, boot_id="1", registry=registry)


def floor(cluster: FakeCluster, handler: str) -> int:
    return int(cluster.describe_group(handler)["floor"])


@pytest.mark.slow
async def test_both_kinds_of_handlers_see_real_events(tmp_path: Path) -> None:
    """Python and shell handlers get every event; stopping saves progress and ends the host."""
    cluster = FakeCluster()
    script = f'cat >> {tmp_path}/events; echo "$TREMULA_HOOK_KEY" >> {tmp_path}/keys'
    orders = {"pattern": "orders.*", "start": "earliest"}
    python = {"name": "python", "type": "in_process", "handler_id": "returns_effects", **orders}
    one_at_a_time = {"shell": True, "partitions": 1, "concurrency": 1}
    command = {"name": "command", "type": "shell", "command": script, **one_at_a_time, **orders}
    others = [
        {"name": name, "pattern": "orders.none", "type": "in_process", "handler_id": name}
        for name in _samples_without_pattern()
    ]
    table = {"modules": [SAMPLES], "handlers": [python, command, *others]}
    for number in range(10):
        cluster.do("publish", "orders.created", f"k{number}", b"", None, None)
    async with running(runtime(cluster, table)) as hooks:
        await until(lambda: floor(cluster, "python") >= 10 and floor(cluster, "command") >= 10)
        assert hooks.host is not None
        pid = hooks.host.pid
        assert pid is not None
        assert hooks.service is not None
        stopped = {each.definition.name: each.metrics.completed for each in hooks.service.works}
        assert (stopped["python"], stopped["command"]) == (10, 10)
    assert not is_alive(pid)
    assert [cluster.value(f"seen/k{number}") for number in range(10)] == [b"1"] * 10
    keys = (tmp_path / "keys").read_text().split()
    assert sorted(keys) == sorted(f"k{number}" for number in range(10))
    events = [json.loads(line) for line in (tmp_path / "events").read_text().splitlines()]
    assert sorted(int(event["sequence"]) for event in events) == list(range(1, 11))
    assert group_reads.describe(cluster.connection, "hook.python")["members"] == []  # type: ignore[index]


def _samples_without_pattern() -> list[str]:
    """Return the sample handlers that have no pattern and therefore need a table."""
    from tests.hooks import sample_handlers

    found = Registry().collect([sample_handlers]).found
    return [function.handler_id for function in found if function.pattern is None]


@pytest.mark.slow
async def test_missing_required_handler_or_module_fails_startup() -> None:
    """Startup fails if a required handler has no function or a required module does not load."""
    handler = {"name": "h", "pattern": ">", "type": "in_process", "handler_id": "lonley"}
    table = {
        "modules": ["tests.hooks.execution.lonely_handler"],
        "handlers": [{**handler, "required": True}],
    }
    with pytest.raises(HooksRefused) as refused:
        await runtime(FakeCluster(), table).run()
    assert refused.value.problems[0].suggestion == "lonely"
    with pytest.raises(HooksRefused, match="No module named 'no_such_module'"):
        await runtime(FakeCluster(), {"modules": ["no_such_module"], "required": True}).run()


@pytest.mark.slow
async def test_node_starts_despite_broken_optional_handlers(tmp_path: Path) -> None:
    """A missing function, a broken module and a broken file are reported, and the rest runs."""
    (tmp_path / "good.toml").write_text(
        '[[handlers]]\npattern = "x"\ntype = "shell"\ncommand = "true"\n'
    )
    (tmp_path / "bad.toml").write_text("[[handlers]]\ntype = 1\n")
    (tmp_path / "broken.py").write_text("def f(:\n")
    handler = {"name": "h", "pattern": ">", "type": "in_process", "handler_id": "nobody"}
    table = {"directory": str(tmp_path), "handlers": [handler]}
    hooks = runtime(FakeCluster(), table)
    async with running(hooks):
        assert hooks.service is not None
        assert "good" in [work.definition.name for work in hooks.service.works]
    assert {problem.name for problem in hooks.problems} == {
        "h", "bad", str(tmp_path / "broken.py")
    }  # fmt: skip


async def test_decorated_functions_run_inline_when_a_registry_is_given() -> None:
    """An embedding program needs neither a handler host nor a configuration table."""
    seen: list[int] = []

    @hook("orders.*", start="earliest")
    def note(context: HookContext) -> None:
        seen.append(context.revision)

    registry = Registry()
    registry.add(note)
    cluster = FakeCluster()
    cluster.do("publish", "orders.created", "k", b"", None, None)
    async with running(runtime(cluster, {}, registry=registry)) as hooks:
        assert hooks.host is None
        await until(lambda: seen == [1])


async def test_missing_command_logs_a_warning_at_startup() -> None:
    """A missing command only causes a warning, because it may be installed later."""
    table = {
        "handlers": [
            {"name": "h", "pattern": ">", "type": "shell", "command": "/no/such/command"},
            {"name": "g", "pattern": ">", "type": "shell", "command": "true", "working_dir": "/no"},
            {"name": "f", "pattern": ">", "type": "shell", "command": "true"},
        ]
    }
    hooks = runtime(FakeCluster(), table)
    async with running(hooks):
        pass
    log: Any = hooks.env.port.log
    warned = [fields["handler"] for level, _, fields in log.lines if level == "warning"]
    assert warned == ["h", "g"]


async def test_handler_problem_is_reported_until_fixed(tmp_path: Path) -> None:
    """A render failure and a disallowed command are reported in the handler list, the replicated
    state and an event, and are cleared once fixed."""
    cluster = FakeCluster()
    cluster.emits_registrations = True
    folder = tmp_path / "later"
    file_handler = {"name": "made", "type": "file", "path": str(folder / "made")}
    shell_handler = {"name": "notify", "type": "shell", "pattern": "x", "command": "true"}
    rules = {"allow_commands": ["/bin/echo"]}
    hooks = runtime(
        cluster,
        {"handlers": [file_handler, shell_handler], "shell": rules},
        limits=replace(LIMITS, backoff_ms_max=100),
    )
    reasons = {
        "made": f"{folder}/made cannot be written: there is no folder {folder}",
        "notify": 'notify: command "true" is not in allow_commands of [hooks.shell]',
    }
    async with running(hooks):
        await until(lambda: problems(hooks) == {name: f"a: {why}" for name, why in reasons.items()})
        assert hooks.service is not None
        assert hooks.service.problems == reasons
        failed = [
            event.data[:3]
            for event in cluster.read(1, 100, 1 << 20)
            if event.topic == "hooks.hook.load_failed"
        ]
        assert sorted(failed) == [(name, "a", why) for name, why in reasons.items()]
        assert not cluster.describe_group("notify").get("members"), "left to a node that allows it"
        folder.mkdir()
        await until(lambda: problems(hooks)["made"] is None)
        config, _ = parse_hooks({"handlers": [file_handler, shell_handler]})
        assert config is not None
        await hooks.reload(config)
        await until(lambda: problems(hooks) == {"made": None, "notify": None})


def test_all_problems_of_a_handler_are_reported() -> None:
    """Problems are joined per handler, and a duplicate does not stop the handler that loaded."""
    found = [
        LoadProblem(name="h", text="patern: no such key", location="/d/h.toml:2"),
        LoadProblem(name="h", text="pattern: is missing", location="/d/h.toml:1"),
        LoadProblem(name="g", text="a second one", location="/d/g.toml:1"),
    ]
    assert problems_by_name(found, ["g"]) == {
        "h": "/d/h.toml:2: patern: no such key; /d/h.toml:1: pattern: is missing",
        "/d/g.toml:1": "/d/g.toml:1: a second one",
    }


def problems(hooks: HookRuntime) -> dict[str, str | None]:
    """Return each handler's problem as shown in the handler list."""
    if hooks.service is None:
        return {}
    return {row["handler"]: row["problem"] for row in list_handlers(hooks.service, {})}


async def test_disabled_hooks_do_nothing() -> None:
    """With enabled = false no group is defined and no process started."""
    cluster = FakeCluster()
    table = {
        "enabled": False,
        "handlers": [{"name": "h", "pattern": ">", "type": "shell", "command": "true"}],
    }
    async with running(runtime(cluster, table)) as hooks:
        assert hooks.host is None
    assert group_reads.names(cluster.connection) == []
