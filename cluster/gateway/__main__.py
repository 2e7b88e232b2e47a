"""The gateway beside a node, which starts it and watches it.

    standard input     what it is to do, as one line of JSON; then lines with the other nodes, which
                       it asks where its own does not answer. It stops when there is nothing more
    standard output    a line once it serves, or why it cannot; then a dot as long as it works, and
                       an exclamation mark for each request that failed because of a bug

May not: cost the node anything. It gives way to it where processors or memory are scarce.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from cluster.config.address import Address, parse_address
from cluster.config.gateway import Incoming, Settings
from cluster.gateway import server as gateway_server
from cluster.gateway.limits import GatewayLimits
from cluster.gateway.nodes import Names, Nodes
from cluster.security.identity import CertificateError
from cluster.security.tls import client_context

NICENESS: Final = 5
DISPENSABLE: Final = "500"
"""Where memory is short, Linux ends this process before the node: a half is added to its size."""
_INPUT, _OUTPUT = 0, 1


async def _run(told: dict[str, Any]) -> None:
    settings = _settings(told["settings"])
    tls = client_context(*map(Path, told["tls"])) if told["tls"] else None
    own: Names = {Address(*told["node_address"]): told["node"]}
    nodes = Nodes(own, tls)
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_follow_input, nodes, own, stop)
        started = f"{json.dumps({'problem': None})}\n"
        await gateway_server.serve(settings, nodes, lambda: _tell(started), stop, _report_alive)
        nursery.cancel_scope.cancel()


def _settings(told: dict[str, Any]) -> Settings:
    paths = {name: Path(told[name]) for name in ("certificate", "key") if told[name] is not None}
    limits, listen = GatewayLimits(**told["limits"]), Address(*told["listen"])
    lists = {name: tuple(value) for name, value in told.items() if isinstance(value, list)}
    lists["incoming"] = tuple(map(_incoming, told["incoming"]))
    return Settings(**{**told, **lists, **paths, "limits": limits, "listen": listen})


def _incoming(told: dict[str, Any]) -> Incoming:
    files = ("secret_file", "token_file")
    paths = {name: Path(told[name]) for name in files if told[name] is not None}
    return Incoming(**{**told, **paths})


async def _follow_input(nodes: Nodes, own: Names, stop: trio.Event) -> None:
    while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
        others: Names = {parse_address(at): name for name, at in json.loads(line).items()}
        nodes.learn({**own, **others})
    stop.set()


def _report_alive(faults: int) -> None:
    _tell("." + "!" * faults)


def _tell(text: str) -> None:
    with suppress(OSError):  # a node that is stopped does not read, and one that is gone never will
        os.write(_OUTPUT, text.encode())


def main() -> None:
    """Serve until the node is gone or closes the input."""
    os.set_blocking(_OUTPUT, False)
    os.nice(NICENESS)
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(DISPENSABLE)
    told = json.loads(sys.stdin.readline())
    level = logging.INFO if told["settings"]["log_requests"] else logging.WARNING
    logging.basicConfig(level=level, format="%(message)s")
    try:
        trio.run(_run, told)
    except* (OSError, CertificateError) as group:
        error: BaseException = group
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        reason = error.strerror if isinstance(error, OSError) else None
        _tell(f"{json.dumps({'problem': reason or str(error)})}\n")
        sys.exit(1)


if __name__ == "__main__":
    main()
