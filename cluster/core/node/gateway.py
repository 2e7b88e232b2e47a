"""Supervise the gateway process of a node: start it, monitor it and restart it.

The node never waits for the gateway, and keeps running whatever happens to it. A gateway that stays
silent for too long is considered hung and is killed.
"""

import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from subprocess import PIPE
from typing import Any, Final

import trio

from cluster.core.config import NodeConfig
from cluster.core.config.gateway import Settings, settings_of
from cluster.core.system.findings import Finding
from cluster.core.system.logs import LEVELS, NodeLog
from hooks.handlers.output_capture import OutputForwarder
from hooks.ports import Spawn
from hooks.processes.command import signal_group
from tremula.net.address import Address
from tremula.runtime.processes.process_tree import describe_status

START_TIMEOUT_S: Final = 30.0
SILENCE_S_MAX: Final = 15.0
"""The gateway sends a heartbeat every two seconds."""
STOP_TIMEOUT_S: Final = 4.0
BACKOFF_S_MIN: Final = 0.5
BACKOFF_S_MAX: Final = 30.0
_READ_BYTES: Final = 4_096
_STARTING: Final = "it is starting"


class GatewaySupervisor:
    """The supervisor of the gateway process."""

    section = "gateway"  # of the configuration
    title = "gateway"
    page = "/ui/"
    poll_interval_s = 2.0  # how often `_updates` are checked, and sent if they have changed

    def __init__(
        self,
        config: NodeConfig,
        environment: Mapping[str, str],
        log: NodeLog,
        spawn: Spawn,
        addresses: Callable[[], dict[str, str]],
    ) -> None:
        """`addresses` returns the client address of each node, by name."""
        self.restarts = 0
        self.faults = 0  # requests that failed because of a bug in the gateway
        self.pid: int | None = None
        self._config = config
        self._environment = environment
        self._log = log
        self._spawn = spawn
        self._addresses = addresses
        self._settings: Settings | None = None
        if config.gateway is not None:
            self._settings = settings_of(
                config.gateway, config.tls, config.limits.gateway, config.webhooks.incoming
            )
        self._problem: str | None = _STARTING  # why it is not serving
        self._findings: list[Finding] = []  # of its last heartbeat
        self._stopping = trio.CancelScope()
        self._sleep = trio.CancelScope()

    @property
    def is_up(self) -> bool:
        return self._problem is None

    def status(self) -> dict[str, Any] | None:
        """Return its URL, problem and process id, or None if no gateway is configured."""
        if self._settings is None:
            return None
        return {"url": self._settings.url, "problem": self._problem, "process": self.pid}

    def findings(self) -> Iterator[Finding]:
        """Yield the gateway's state for `cluster doctor`."""
        if self._settings is None:
            return
        yield from self._findings
        if self._problem in (None, _STARTING):
            verb = "will serve" if self._problem else "serves"
            yield Finding("gateway", "ok", f"{verb} {self._settings.url}{self.page}")
        else:
            detail = f"the {self.title} does not run: {self._problem}"
            remedy = f"Check [{self.section}] in the configuration file."
            yield Finding("gateway", "problem", detail, remedy)

    def update_soon(self) -> None:
        """Check the updates without waiting for the next poll."""
        self._sleep.cancel()

    def stop(self) -> None:
        """Have the gateway end its streams and exit. `run` returns soon, once it has."""
        self._stopping.cancel()

    async def run(self) -> None:
        """Keep the gateway running until `stop` is called."""
        if self._settings is None:
            return
        backoff_s = BACKOFF_S_MIN
        with self._stopping:
            while True:
                began, previous = trio.current_time(), self._problem
                try:
                    await self._run_once(self._settings)
                except OSError as error:
                    self._problem = f"{sys.executable}: {error.strerror}"
                if self._problem != previous:  # do not log the same problem repeatedly
                    self._log.warning(f"{self.title} does not run", problem=self._problem)
                ran_long = trio.current_time() - began > BACKOFF_S_MAX
                backoff_s = BACKOFF_S_MIN if ran_long else min(2 * backoff_s, BACKOFF_S_MAX)
                self.restarts += 1
                await trio.sleep(backoff_s)

    async def _run_once(self, settings: Settings) -> None:
        process = await self._spawn(
            [sys.executable, "-P", "-m", "cluster.gateway"],
            stdin=PIPE,
            stdout=PIPE,
            stderr=PIPE,
            start_new_session=True,
            env={**self._environment, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        )
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        self.pid = process.pid
        limits = self._config.limits.hooks
        printed = OutputForwarder(self._log, self.section, limits, self.section, split_level)
        problem = ""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(printed.forward, process.stderr, trio.Event())
                nursery.start_soon(self._send_settings, process.stdin, settings)
                problem = await self._monitor(process.stdout)
                nursery.cancel_scope.cancel()
        finally:
            with trio.CancelScope(shield=True):
                await self._terminate(process)
            self.pid = None
        self._problem = problem or describe_status(process.returncode)

    async def _send_settings(self, stream: trio.abc.SendStream, settings: Settings) -> None:
        """Send the gateway its settings, then each update whenever it changes."""
        sent: list[Any] = []
        with suppress(trio.BrokenResourceError):  # it has exited, which `_monitor` notices
            await stream.send_all(self._settings_line(settings))
            while True:
                updates = self._updates()
                for update in updates:
                    if update not in sent:
                        await stream.send_all(json.dumps(update).encode() + b"\n")
                sent = updates
                with trio.move_on_after(self.poll_interval_s) as self._sleep:
                    await trio.sleep_forever()

    def _updates(self) -> list[Any]:
        """Return what the gateway must know: the addresses of the other nodes."""
        others = self._addresses()
        others.pop(self._config.node.name, None)
        return [others]

    def _settings_line(self, settings: Settings) -> bytes:
        """Encode the gateway's settings as one line."""
        tls, listen = self._config.tls, self._config.listen.client
        host = ("::1" if ":" in listen.host else "127.0.0.1") if listen.is_unspecified else None
        message = {
            "section": self.section,
            "settings": asdict(settings),
            "node": self._config.node.name,
            "node_address": Address(host or listen.host, listen.port),
            "tls": [tls.ca, tls.certificate, tls.key] if tls.enabled else None,
        }
        return json.dumps(message, default=str).encode() + b"\n"

    async def _monitor(self, output: trio.abc.ReceiveStream) -> str:
        """Read its status and heartbeats. Return why it failed, if it reported that or hangs."""
        rest = b""
        while True:
            timeout_s = SILENCE_S_MAX if self.is_up else START_TIMEOUT_S
            data = await _receive_within(timeout_s, output)
            if data is None:
                return f"it was silent for {timeout_s:.0f} s"
            if not data:
                return ""
            *lines, rest = (rest[-_READ_BYTES:] + data).split(b"\n")
            for line in lines:
                try:
                    problem = self._take_message(json.loads(line))
                except ValueError, TypeError, KeyError:
                    return f"unexpected output {line!r}"
                if problem is not None:
                    return problem

    def _take_message(self, message: dict[str, Any]) -> str | None:
        """Handle a line of its output, and return why it cannot start if it says so."""
        if "problem" not in message:
            self.faults += message["faults"]
            self._findings = [Finding(*each) for each in message["findings"]]
        elif message["problem"] is not None:
            return str(message["problem"])
        else:
            self._problem = None
            self._log.info(f"{self.title} serves", url=self._settings and self._settings.url)
        return None

    async def _terminate(self, process: trio.Process) -> None:
        """End the process, gracefully if the node is stopping."""
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stderr is not None
        await process.stdin.aclose()
        if self._stopping.cancel_called:
            with trio.move_on_after(STOP_TIMEOUT_S):
                await process.wait()
        signal_group(process)
        await process.wait()
        await process.stdout.aclose()
        await process.stderr.aclose()


def split_level(line: str) -> tuple[str, str]:
    """Split a line of the gateway's log. A line without a level is part of a traceback."""
    level, _, text = line.partition(" ")
    return (level.lower(), text) if level.lower() in LEVELS else ("error", line)


async def _receive_within(seconds: float, stream: trio.abc.ReceiveStream) -> bytes | None:
    """Return the next bytes, or None if none arrive in time."""
    with trio.move_on_after(seconds):
        return bytes(await stream.receive_some(_READ_BYTES))
    # This node may itself have been suspended, so read what arrived in the meantime.
    with trio.move_on_after(1):
        return bytes(await stream.receive_some(_READ_BYTES))
    return None
