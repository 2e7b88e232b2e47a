"""Tests for loading hooks at startup, before the node joins a cluster."""

from pathlib import Path
from typing import Any, cast

import pytest
import trio

from cluster.cli.daemon import RealPorts
from cluster.cli.framework.session import unwrap_error
from cluster.core.config import load
from cluster.core.node.node import Node
from cluster.core.system.logs import NodeLog
from hooks.execution.runtime import HooksRefused
from tests.harness.cli_node import running_node
from tests.harness.ports import free_ports
from tests.hooks.workbench import ListLog

pytestmark = pytest.mark.slow

HANDLER = """
[hooks]
modules = ["counted"]
[[hooks.handlers]]
name = "audit"
pattern = "orders.*"
type = "in_process"
handler_id = "audit"
"""
MODULE = """
from pathlib import Path
from tremula import hook

with (Path(__file__).parent / "loaded").open("a") as file:
    file.write("once\\n")

@hook(name={name!r})
async def audit(context):
    pass
"""


async def test_a_node_without_its_required_hooks_refuses_to_start(tmp_path: Path) -> None:
    """The node fails before it bootstraps a cluster, opens its log or accepts peers and clients."""
    (tmp_path / "counted.py").write_text(MODULE.format(name="adit"))
    ports = free_ports()
    listen = "".join(f'{n} = "127.0.0.1:{port}"\n' for n, port in ports._asdict().items())
    text = f'[node]\nname = "a"\ndata_dir = "data"\n[listen]\n{listen}{HANDLER}required = true\n'
    (tmp_path / "node.toml").write_text(text)
    nodes: list[Node] = []
    listened: list[int] = []

    async def start() -> None:
        async with trio.open_nursery() as nursery:
            real_ports = RealPorts(nursery)
            serve = real_ports.network.serve

            async def recording_serve(host: str, port: int, *others: Any) -> Any:
                listened.append(port)
                return await serve(host, port, *others)

            real_ports.network.serve = recording_serve  # type: ignore[assignment, method-assign]
            config = load(tmp_path / "node.toml", {})
            nodes.append(Node(config, real_ports, cast(NodeLog, ListLog())))
            assert nodes[0].readiness_problem() == "loading its hooks"
            await nodes[0].run(trio.Event())

    with trio.fail_after(30), pytest.raises(BaseExceptionGroup) as raised:
        await start()
    refused = unwrap_error(raised.value)
    assert isinstance(refused, HooksRefused)
    assert refused.problems[0].suggestion == "adit"
    assert listened == [ports.http]
    assert nodes[0].engine is None
    assert nodes[0].cluster_id is None


def test_hook_modules_are_imported_once_in_each_process(tmp_path: Path) -> None:
    """The two imports of the startup check become the hooks' process and the spare."""
    (tmp_path / "counted.py").write_text(MODULE.format(name="audit"))
    with running_node(tmp_path, HANDLER):
        assert (tmp_path / "loaded").read_text() == "once\n" * 2
