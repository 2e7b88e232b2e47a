"""`cluster gateway`: serve the HTTP API in front of a cluster."""

from __future__ import annotations

import logging
import os
import signal
from collections.abc import Sequence
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.framework.session import Cli, UntilEof
from cluster.features.tracing.export import exporting
from hooks.configuration.spellings import without_unit
from tremula.events.topics import did_you_mean
from tremula.net.address import check_host, parse_address
from tremula.values.units import parse_duration

if TYPE_CHECKING:
    from cluster.core.config.gateway import Settings
    from cluster.core.config.gateway_limits import GatewayLimits


_OPTIONS: Final = {
    "listen": "--listen", "insecure": "--insecure", "key": "--tls-key",
    "cors_origins": "--cors-origin", "trusted_proxies": "--trusted-proxy",
}  # fmt: skip
"""The command-line option for each setting."""


async def _gateway(
    cli: Cli,
    listen: Annotated[
        str, typer.Option("--listen", metavar="HOST:PORT", help="Address to listen on.")
    ] = "127.0.0.1:7473",
    certificate: Annotated[
        Path | None, typer.Option("--tls-certificate", help="Server certificate. Enables HTTPS.")
    ] = None,
    key: Annotated[
        Path | None, typer.Option("--tls-key", help="Private key of the server certificate.")
    ] = None,
    insecure: Annotated[
        bool,
        typer.Option(
            "--insecure", help="Allow plain HTTP on a non-loopback address, which exposes tokens."
        ),
    ] = False,
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--host", metavar="NAME", help="An additional host name to accept. Repeatable."
        ),
    ] = None,
    origins: Annotated[
        list[str] | None,
        typer.Option(
            "--cors-origin",
            metavar="URL",
            help="An origin that may send cross-origin requests. Repeatable.",
        ),
    ] = None,
    proxies: Annotated[
        list[str] | None,
        typer.Option(
            "--trusted-proxy",
            metavar="ADDRESS",
            help="Trust X-Forwarded-For from this address or network. Repeatable.",
        ),
    ] = None,
    limits: Annotated[
        list[str] | None,
        typer.Option(
            "--limit", metavar="NAME=VALUE", help="Set a limit, as in [limits.gateway]. Repeatable."
        ),
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Log every request.")] = False,
    until_eof: UntilEof = False,
) -> None:
    """Serve the HTTP API and the dashboard in front of the cluster, until Ctrl-C."""
    from cluster.core.config.gateway import Settings, origin_warnings, problems
    from cluster.core.node.standard_input import stop_at_eof
    from cluster.gateway import server as gateway_server
    from cluster.gateway.backend.nodes import Nodes

    try:
        for host in hosts or ():
            check_host(host)
        settings = Settings(
            listen=parse_address(listen),
            hosts=tuple(hosts or ()),
            cors_origins=tuple(origins or ()),
            trusted_proxies=tuple(proxies or ()),
            certificate=certificate,
            key=key,
            insecure=insecure,
            limits=_limits(limits or ()),
        )
    except ValueError as error:
        raise Failure(str(error), code=Exit.USAGE) from None
    for name, problem in problems(settings):
        raise Failure(f"{_OPTIONS[name]}: {problem}", code=Exit.USAGE)
    for message in origin_warnings(settings.cors_origins):
        cli.out.note(f"warning: --cors-origin: {message}", "yellow")
    logging.basicConfig(level=logging.INFO if verbose else logging.WARNING)
    stop = trio.Event()
    async with trio.open_nursery() as nursery:
        await nursery.start(_stop_on_signal, stop)
        if until_eof:
            nursery.start_soon(stop_at_eof, stop)
        nodes = Nodes(dict.fromkeys(cli.endpoints), cli.tls)
        try:
            with exporting(os.environ, {"tremula.process": "gateway"}, cli.out.note):
                started = partial(_print_started, cli, settings)
                await gateway_server.serve(settings, nodes, started, stop)
        except OSError as error:
            raise Failure(f"--listen: {error.strerror or error}") from None
        nursery.cancel_scope.cancel()


def _limits(given: Sequence[str]) -> GatewayLimits:
    """Parse `NAME=VALUE` limits as in [limits.gateway]. Raises ValueError."""
    from cluster.core.config.bounds import violated_assertion
    from cluster.core.config.gateway_limits import GatewayLimits

    keys = {without_unit(each.name): each.name for each in fields(GatewayLimits)}
    found: dict[str, Any] = {}
    for each in given:
        name, _, value = each.partition("=")
        if name not in keys:
            hint = did_you_mean(name, keys) or f"; valid names are {', '.join(keys)}"
            raise ValueError(f'--limit: unknown limit "{name}"{hint}')
        if keys[name] != name:
            try:
                found[keys[name]] = parse_duration(value)
            except ValueError as error:
                raise ValueError(f"--limit {name}: {error}") from None
        elif value.isascii() and value.isdigit():
            found[name] = int(value)
        else:
            raise ValueError(f'--limit {name}: expected a number, got "{value}"')
    try:
        return GatewayLimits(**found)
    except AssertionError as error:
        raise ValueError(f"--limit: must hold: {violated_assertion(error)}") from None


async def _stop_on_signal(stop: trio.Event, task_status: trio.TaskStatus[None]) -> None:
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        task_status.started()
        async for _ in signals:
            stop.set()


def _print_started(cli: Cli, settings: Settings) -> None:
    at = settings.url
    sentence = f"{at}/ui/ is the dashboard, and {at}/api/v1/openapi.json describes the API"
    cli.out.print_result(sentence, {"url": f"{at}/api/v1", "dashboard": f"{at}/ui/"})


COMMANDS = {"gateway": _gateway}
