"""A hook, a forwarding handler and commands that connect to nodes with TLS."""

from functools import partial

from trio.to_thread import run_sync as in_thread

from tests.harness.cli_node import CommandResult, run
from tests.harness.processes import RealCluster

HOOKS = '[hooks]\nmodules = ["copying"]\n'
FORWARD = """
[[hooks.handlers]]
name = "mirror"
type = "forward"
pattern = "orders.>"
target_cluster = "{endpoint}"
target_token_file = "{token_file}"
target_ca = "{files}/ca.crt"
target_certificate = "{files}/tests.crt"
target_key = "{files}/tests.key"
start = "earliest"
"""
MODULE = """
from tremula import hook

@hook("orders.>", start="earliest")
async def copy(context):
    await context.client.put("copied", b"yes")
"""


async def cli(cluster: RealCluster, *arguments: str, token: str = "") -> CommandResult:
    """Run a command in this process with the tests' certificate."""
    environment = {**cluster.cli_environment(("a",)), "TREMULA_TOKEN": token}
    return await in_thread(partial(run, *arguments, environment=environment))
