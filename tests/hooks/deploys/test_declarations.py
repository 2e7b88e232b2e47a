"""Whatever a file declares either runs or is reported, and takes no other handler's events."""

import sys
from pathlib import Path

import pytest

from hooks.configuration.assembly import Assembly, assemble
from hooks.configuration.discovery import read_directory
from hooks.configuration.sections import HooksConfig, LoadProblem
from hooks.execution.membership.roster import ActiveConfig, NodeInfo, placement_of
from tests.harness.entries import Driver
from tremula import HookContext, hook, job
from tremula.runtime.loading.routes import stacked_jobs
from tremula.runtime.loading.sources import CodeSources, load_code
from tremula.testing import FakeCluster

IMPORT = "from tremula import hook, job\n"
ORDERS = "@hook('orders.*')\ndef handle(context): ...\n"
REFUNDS = ORDERS.replace("orders", "refunds")
TABLE = '[[handlers]]\nname = "handle"\npattern = "orders.*"\ntype = "shell"\ncommand = "true"\n'


@pytest.fixture(autouse=True)
def _keep_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


def load(folder: Path, files: dict[str, str]) -> Assembly:
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(IMPORT + text if name.endswith(".py") else text)
    directory = read_directory(str(folder))
    code = load_code(CodeSources(files=directory.modules))
    return assemble(
        HooksConfig(required=True),
        code.registry.found,
        directory.tables,
        [LoadProblem(**each._asdict()) for each in code.problems],
    )


def runs(driver: Driver, node: str, assembly: Assembly) -> bool:
    """Register a node's only handler, and return whether it gets events."""
    (handler,) = assembly.handlers
    driver.do("hook.register", node, [[handler.policy(), True, None]])
    node_info = NodeInfo(name=node, labels={}, is_leader=False)
    return placement_of(handler, ActiveConfig.load(driver.connection), node_info).is_member


@pytest.mark.parametrize(
    "text",
    [
        "@hook('refunds.*', name='other')\n" + ORDERS,
        "@job('mail', name='other')\n" + ORDERS,
        "@job('mail', name='other')\n@job('sms')\ndef handle(context): ...",
        ORDERS
        + "import functools\nother = hook('x', name='other')(functools.wraps(handle)(lambda c: 0))",
    ],
)
def test_each_decorator_defines_a_handler(tmp_path: Path, text: str) -> None:
    """A wrapper's copy of a mark is not a further declaration."""
    assembly = load(tmp_path, {"m.py": text})
    assert assembly.problems == ()
    assert sorted(handler.name for handler in assembly.handlers) == ["handle", "other"]


def test_a_worker_finds_each_stacked_job_once() -> None:
    """A hook above them is not a further job."""

    @hook("orders.*", name="note", batch_max=2)
    @job("messages", name="mail")
    @job("messages", name="sms")
    def send(context: HookContext) -> None: ...

    assert sorted(stacked_jobs(send)) == ["mail", "sms"]


def test_stacked_hooks_get_their_own_events() -> None:
    """The lower one keeps the function's annotations."""
    calls = []

    @hook("orders.*")
    @hook("refunds.*", name="refund")
    def order(context: HookContext, cents: int) -> None:
        calls.append((context.handler, cents))

    with FakeCluster() as fake:
        fake.client.publish("orders.made", "1")
        fake.client.publish("refunds.made", "2")
        fake.run_hooks(order)
    assert calls == [("order", 1), ("refund", 2)]


@pytest.mark.parametrize(
    "text",
    [
        "@(lambda function: lambda context: None)\n@hook('x')\ndef lost(context): ...",
        "class Handlers:\n    @hook('x')\n    def lost(self, context): ...",
    ],
)
def test_a_hook_that_cannot_be_found_is_reported(tmp_path: Path, text: str) -> None:
    """The module's other handlers still run."""
    assembly = load(tmp_path, {"m.py": ORDERS + text})
    assert [handler.name for handler in assembly.handlers] == ["handle"]
    assert "lost has no effect" in assembly.problems[0].text
    assert not assembly.fatal


def test_a_nameless_stacked_hook_does_not_stop_a_node(tmp_path: Path) -> None:
    """A node starts with it, but not with two functions of one name."""
    stacked = load(tmp_path / "a", {"m.py": "@hook('refunds.*')\n" + ORDERS})
    assert stacked.problems
    assert not stacked.fatal
    assert load(tmp_path / "b", {"m.py": ORDERS, "z.py": REFUNDS}).fatal


@pytest.mark.parametrize(
    ("added", "keeps_running"),
    [
        ({"a.py": REFUNDS}, False),
        ({"a.py": ORDERS}, False),
        ({"a.toml": TABLE}, False),
        ({"m.py": ORDERS + REFUNDS}, False),
        ({"m.py": "@hook('refunds.*')\n" + ORDERS}, False),
        ({"z.py": REFUNDS}, True),
    ],
)
def test_a_namesake_gets_no_events(
    tmp_path: Path, added: dict[str, str], keeps_running: bool
) -> None:
    """If a restart loads the newcomer instead of the handler, the events wait for the fix."""
    driver = Driver()
    original = load(tmp_path / "original", {"m.py": ORDERS})
    assert runs(driver, "a", original)
    both = load(tmp_path / "both", {"m.py": ORDERS, **added})
    assert both.problems
    assert runs(driver, "a", both) == keeps_running
    assert runs(driver, "a", original)


def test_a_namesake_on_another_node_waits_until_the_handler_is_gone(tmp_path: Path) -> None:
    """It could also be the same handler, which a deploy moves to another file."""
    driver = Driver()
    other = load(tmp_path / "b", {"refunds.py": REFUNDS})
    assert runs(driver, "a", load(tmp_path / "a", {"orders.py": ORDERS}))
    assert not runs(driver, "b", other)
    driver.do("hook.register", "a", [])
    assert runs(driver, "b", other)


@pytest.mark.parametrize("option", ["scope='node'", "execution_mode='job'"])
def test_a_deploy_that_leaves_a_backlog_behind_is_reported(tmp_path: Path, option: str) -> None:
    """Entries of version 12 have no transitions."""
    driver = Driver(version=12)
    runs(driver, "a", load(tmp_path / "a", {"m.py": ORDERS.replace("*'", f"*', {option}")}))
    runs(driver, "a", load(tmp_path / "b", {"m.py": ORDERS}))
    assert [fields for _, fields in driver.machine.warnings] == [{"handler": "handle"}]


def test_a_function_can_become_a_command_and_back(tmp_path: Path) -> None:
    """The type is a setting like any other."""
    driver = Driver()
    function = load(tmp_path / "a", {"m.py": ORDERS})
    for each in (function, load(tmp_path / "b", {"m.toml": TABLE}), function):
        assert runs(driver, "a", each)
