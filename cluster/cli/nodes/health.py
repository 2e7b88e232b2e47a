"""`cluster node health`: probe the local node, for the health check of a container."""

import os
from contextlib import aclosing
from typing import Annotated, Final

import trio
import typer

from cluster.cli.backup.restore import Config
from cluster.cli.console.outcome import Failure
from cluster.cli.console.output import Output
from cluster.cli.processes.health_checks import ALL_NETWORKS
from cluster.core.config import NodeConfig, load
from tremula.net.tls import client_context

TIMEOUT_S: Final = 5.0
BODY_BYTES_MAX: Final = 8192


def health(
    out: Output,
    config: Config,
    live: Annotated[
        bool, typer.Option("--live", help="Check /livez, which does not depend on other nodes.")
    ] = False,
) -> None:
    """Check /readyz of the node on this machine. Exit with 1 unless it is ready."""
    node_config = load(config, os.environ)
    name, word = node_config.node.name, "live" if live else "ready"
    if problem := trio.run(_probe, node_config, f"/{word}z"):
        raise Failure(f"{name} is not {word}: {problem}")
    out.print_result(f"{name} is {word}", {"node": name, word: True})


async def _probe(config: NodeConfig, path: str) -> str | None:
    """Return the problem, or None if the node responds with success."""
    from hooks.outgoing.http_client import NotSent, Sender  # slow to load

    address, tls = config.listen.http, None
    if config.tls.ca and not address.is_loopback:
        tls = client_context(config.tls.ca)
        tls.check_hostname = False  # the certificate need not list this machine's listen address
    if address.is_unspecified:
        address = address._replace(host="::1" if ":" in address.host else "127.0.0.1")
    url = f"{'https' if tls else 'http'}://{address}{path}"
    with trio.move_on_after(TIMEOUT_S):
        try:
            async with aclosing(Sender(ALL_NETWORKS, tls)) as sender:
                response = await sender.get(url, {}, BODY_BYTES_MAX)
        except NotSent as error:
            return str(error)
        reason = response.body.decode(errors="replace").strip() or f"HTTP status {response.status}"
        return None if response.is_success else reason
    return f"no response from {address} within {TIMEOUT_S:g} s"
