"""The health checks of `cluster lease run`. A probe returns the problem, or None if it passes."""

import os
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_network
from typing import Final
from urllib.parse import urlsplit

import trio
import typer

from hooks.processes.command import Command
from tremula.net.address import parse_address
from tremula.net.connecting import open_stream
from tremula.runtime.processes.process_tree import describe_status

Probe = Callable[[], Awaitable[str | None]]

# The address guard protects a node from its clients. Here the user checks their own service.
ALL_NETWORKS: Final = (ip_network("0.0.0.0/0"), ip_network("::/0"))
_OUTPUT_BYTES_MAX: Final = 200  # of a failed command, for the message


@dataclass(frozen=True, slots=True)
class HealthCheck:
    """Probes that must all pass."""

    probes: list[Probe]
    interval_s: float
    timeout_s: float
    failures_max: int

    async def wait_passing(self, on_problem: Callable[[str], None]) -> None:
        """Return after the first check that passes."""
        while (problem := await self._problem()) is not None:
            on_problem(problem)
            await trio.sleep(self.interval_s)

    async def wait_failing(self) -> str:
        """Return the problem after `failures_max` consecutive failed checks."""
        if not self.probes:
            await trio.sleep_forever()
        failures = 0
        while True:
            await trio.sleep(self.interval_s)
            problem = await self._problem()
            failures = 0 if problem is None else failures + 1
            if problem is not None and failures >= self.failures_max:
                return problem

    async def _problem(self) -> str | None:
        with trio.move_on_after(self.timeout_s):
            for probe in self.probes:
                if (problem := await probe()) is not None:
                    return problem
            return None
        return f"no result within {self.timeout_s:g}s"


def make_probes(url: str | None, address: str | None, script: str | None) -> list[Probe]:
    """Return the probes for the given options. Raises a usage error."""
    probes: list[Probe] = []
    if address is not None:
        try:
            probes.append(partial(_connect, *parse_address(address)))
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--check-tcp") from None
    if url is not None:
        if not _is_http_url(url):
            message = f"expected an ASCII URL like http://127.0.0.1:8080/health, got {url!r}"
            raise typer.BadParameter(message, param_hint="--check-http")
        probes.append(partial(_get, url))
    if script is not None:
        probes.append(partial(_run, script))
    return probes


def _is_http_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        is_complete = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    return is_complete and url.isascii() and " " not in url


async def _connect(host: str, port: int) -> str | None:
    try:
        await trio.aclose_forcefully(await open_stream(host, port))
    except OSError:
        return f"cannot connect to {host}:{port}"
    return None


async def _get(url: str) -> str | None:
    from hooks.outgoing.http_client import NotSent, Sender  # slow to load

    try:
        async with aclosing(Sender(ALL_NETWORKS)) as sender:
            response = await sender.get(url, {}, 0)
    except NotSent as error:
        return str(error)
    return None if response.is_success else f"HTTP status {response.status}"


async def _run(script: str) -> str | None:
    command, output = Command(["/bin/sh", "-c", script], os.environ), bytearray()

    def keep(data: bytes) -> None:
        output[:] = (output + data)[-_OUTPUT_BYTES_MAX:]

    try:
        await command.start()
    except OSError as error:
        return f"cannot run the check: {error.strerror}"
    async with command.communicate(b"", keep, keep):
        status = await command.process.wait()
    last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
    return f"{describe_status(status)}: {last_line}".removesuffix(": ") if status else None
