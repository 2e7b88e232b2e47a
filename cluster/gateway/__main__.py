"""The gateway process that a node starts and supervises.

Standard input has the settings as one line of JSON, then lines with the other nodes, to which the
gateway fails over. The gateway that serves etcd's API also gets the node's reports, as JSON lists.
It stops at the end of the input.

Standard output gets lines of JSON: one with `problem` when the gateway serves or fails to start,
and heartbeats with its `findings` and the number of new `faults`, which are caused by bugs.

Standard error gets the log, where each record starts with its level.

A gateway yields to the node when memory is scarce. The HTTP API also yields the CPU; the etcd port
does not, because its clients renew leases.
"""

import json
import logging
import os
import sys
from contextlib import suppress
from dataclasses import astuple
from functools import partial
from pathlib import Path
from typing import Any, Final

import trio

from cluster.core.config.etcd import EtcdSettings, missing_packages
from cluster.core.config.gateway import Incoming, Settings
from cluster.core.config.gateway_limits import GatewayLimits
from cluster.core.node.process import use_huge_pages
from cluster.core.system.findings import Finding
from cluster.features.etcd.view import ClusterReport, ClusterView
from cluster.features.tracing.export import exporting
from cluster.gateway.backend.nodes import Names, Nodes
from tremula.net.address import Address, parse_address
from tremula.net.identity import CertificateError
from tremula.net.reloading import ReloadingContext
from tremula.runtime.tasks.callables import errors_in
from tremula.shadowing import pause_garbage_collection

NICENESS: Final = 5
OOM_SCORE_ADJUSTMENT: Final = "500"
"""The OOM score adjustment: when memory is short, Linux kills this process before the node."""
_INPUT, _OUTPUT = 0, 1


async def _run(config: dict[str, Any]) -> None:
    settings = _settings(config["settings"], EtcdSettings if _is_etcd(config) else Settings)
    tls = node_files = None
    if config["tls"]:
        from cluster.core.security.node_files import watch_node_files  # slow to import

        files = watch_node_files(config["node"], *map(Path, config["tls"]))
        tls = ReloadingContext.following(lambda: files.current().client)
        node_files = files if settings.certificate == Path(config["tls"][1]) else None
    own: Names = {Address(*config["node_address"]): config["node"]}
    nodes = Nodes(own, tls)
    stop, view = trio.Event(), ClusterView()
    started = partial(_write_output, problem=None)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_read_node_updates, nodes, own, view, stop)
        if not isinstance(settings, EtcdSettings):
            with pause_garbage_collection():
                from cluster.gateway import server

            await server.serve(settings, nodes, started, stop, _report_alive, node_files)
        elif problem := missing_packages():
            raise OSError(problem)
        else:
            with pause_garbage_collection():
                from cluster.gateway.etcd.server import serve

            use_huge_pages()
            await serve(settings, nodes, view, started, stop, _report_alive, node_files)
        nursery.cancel_scope.cancel()


def _is_etcd(config: dict[str, Any]) -> bool:
    return config.get("section") == "etcd"


def _settings(config: dict[str, Any], kind: type[Settings]) -> Settings:
    files = ("certificate", "key", "client_ca")
    paths = {name: Path(config[name]) for name in files if config.get(name) is not None}
    limits, listen = GatewayLimits(**config["limits"]), Address(*config["listen"])
    lists = {name: tuple(value) for name, value in config.items() if isinstance(value, list)}
    lists["incoming"] = tuple(map(_incoming, config["incoming"]))
    return kind(**{**config, **lists, **paths, "limits": limits, "listen": listen})


def _incoming(config: dict[str, Any]) -> Incoming:
    files = ("secret_file", "token_file")
    paths = {name: Path(config[name]) for name in files if config[name] is not None}
    return Incoming(**{**config, **paths})


async def _read_node_updates(nodes: Nodes, own: Names, view: ClusterView, stop: trio.Event) -> None:
    while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
        if isinstance(update := json.loads(line), list):
            view.update(ClusterReport(*update))
        else:
            others: Names = {parse_address(at): name for name, at in update.items()}
            nodes.update({**own, **others})
    stop.set()


def _report_alive(faults: int, findings: list[Finding]) -> None:
    _write_output(faults=faults, findings=[*map(astuple, findings)])


def _write_output(**message: object) -> None:
    """Send one line to the node. A pipe takes a line of up to 4 KiB whole or not at all."""
    with suppress(OSError):  # a stopped node does not read, and a dead one never will
        os.write(_OUTPUT, f"{json.dumps(message)}\n".encode())


def main() -> None:
    """Serve until the node is gone or closes the input."""
    os.set_blocking(_OUTPUT, False)
    with suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_ADJUSTMENT)
    config = json.loads(sys.stdin.readline())
    if not _is_etcd(config):
        os.nice(NICENESS)
    level = logging.INFO if config["settings"]["log_requests"] else logging.WARNING
    logging.basicConfig(level=level, format="%(levelname)s %(message)s")
    process = {"tremula.node": config["node"], "tremula.process": "gateway"}
    try:
        with exporting(os.environ, process, lambda problem: None):  # the node logs it
            trio.run(_run, config)
    except* (OSError, CertificateError) as group:
        error = next(errors_in(group))
        reason = error.strerror if isinstance(error, OSError) else None
        _write_output(problem=reason or str(error))
        sys.exit(1)


if __name__ == "__main__":
    main()
