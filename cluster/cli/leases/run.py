"""`cluster lease run`: keep a key registered while a command runs and its health check passes.

This is service registration. The key is attached to a lease, so it disappears if this process dies.
Whenever the check starts to pass, `_Registration` grants a lease, writes the key and keeps
renewing. When the check fails or the command exits, it revokes the lease.
"""

from dataclasses import dataclass
from functools import partial
from typing import Annotated, Final

import trio
import typer

from cluster.cli.console.output import Output
from cluster.cli.console.quantities import seconds_option
from cluster.cli.framework.files import ValueFile, value_bytes
from cluster.cli.framework.session import Cli
from cluster.cli.leases import TtlOption, renew_until_gone
from cluster.cli.processes.foreground import CommandLine, ForegroundCommand, dying_from_signals
from cluster.cli.processes.health_checks import HealthCheck, make_probes
from cluster.cli.processes.kept_command import find_program
from tremula.client import TrioClient
from tremula.client.api.leases.lease import UNKNOWN_LEASE, revoke_or_abandon
from tremula.client.api.leases.requests import ttl_of
from tremula.client.connection.call import is_permanent
from tremula.errors import TremulaError
from tremula.runtime.processes.process_tree import GRACE_S
from tremula.values.lease_ids import format_lease_id
from tremula.values.units import as_duration

RETRY_S: Final = 1.0


async def _run(
    cli: Cli,
    command: CommandLine,
    key: Annotated[str, typer.Option("--key", help="The key to register.")],
    value: Annotated[str | None, typer.Option("--value", help="Its value.")] = None,
    file: ValueFile = None,
    ttl_ms: TtlOption = None,
    url: Annotated[
        str | None,
        typer.Option("--check-http", metavar="URL", help="Require a 2xx response to a GET."),
    ] = None,
    address: Annotated[
        str | None,
        typer.Option("--check-tcp", metavar="HOST:PORT", help="Require that this port is open."),
    ] = None,
    script: Annotated[
        str | None,
        typer.Option("--check-command", help="Require that this shell command succeeds."),
    ] = None,
    interval_s: Annotated[
        float, seconds_option("--check-interval", show_default="1s", help="Time between checks.")
    ] = 1.0,
    check_timeout_s: Annotated[
        float, seconds_option("--check-timeout", show_default="2s", help="Time limit of a check.")
    ] = 2.0,
    failures_max: Annotated[
        int,
        typer.Option("--check-failures", min=1, help="Deregister after so many failures in a row."),
    ] = 1,
) -> None:
    """Register a key while a command runs and is healthy.

    Signals are forwarded to the command, and the exit status is the command's.
    """
    find_program(command[0])
    data = value_bytes(value or "", None) if file is None else value_bytes(value, file)
    check = HealthCheck(
        make_probes(url, address, script), interval_s, check_timeout_s, failures_max
    )
    with dying_from_signals():
        async with cli.client() as client:
            # Report a bad TTL, a missing grant or a wrong address before the command starts.
            await client.leases.revoke(await client.leases.grant(ttl=as_duration(ttl_ms)))
            registration = _Registration(client, cli.out, key, data, ttl_ms)
            service = ForegroundCommand(command, {})
            async with service.running(cli.out):
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(registration.follow, check)
                        await service.wait()
                        nursery.cancel_scope.cancel()
                except* TremulaError:
                    await service.stop(GRACE_S)
                    raise
        raise await service.exit()


@dataclass(eq=False, repr=False)
class _Registration:
    """A key on a lease of its own."""

    _client: TrioClient
    _out: Output
    _key: str
    _value: bytes
    _ttl_ms: int | None
    _lease_id: int | None = None
    _has_registered: bool = False
    _last_state: str = ""

    async def follow(self, check: HealthCheck) -> None:
        """Keep the key registered while the check passes, until cancelled."""
        while True:
            await check.wait_passing(lambda problem: self._report("unhealthy", problem))
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._keep_registered)
                    nursery.start_soon(self._restore_deleted_key)
                    self._report("unhealthy", await check.wait_failing())
                    nursery.cancel_scope.cancel()
            finally:
                # Unlike a delete, this leaves the key alone if a successor has taken it over.
                if self._lease_id is not None:
                    await revoke_or_abandon(self._client, self._lease_id)
                    self._lease_id = None
            await trio.sleep(check.interval_s)

    async def _keep_registered(self) -> None:
        client = self._client
        while True:
            try:
                self._lease_id = lease_id = await client.leases.grant(ttl=as_duration(self._ttl_ms))
                await client.put(self._key, self._value, lease=lease_id)
                self._has_registered = True
                await renew_until_gone(client, lease_id, partial(self._report_renewal, lease_id))
                self._report("lost", "the lease has expired or was revoked")
            except TremulaError as error:
                # Only an error before the first registration stops the command.
                if is_permanent(error) and error.code != UNKNOWN_LEASE and not self._has_registered:
                    raise
                self._report("retrying", str(error))
                await trio.sleep(RETRY_S)

    async def _restore_deleted_key(self) -> None:
        """Write the key again whenever it is missing, but never replace another writer's.

        This polls the lease, because a watch would need a grant to read the key.
        """
        client = self._client
        while True:
            # Check three times per TTL.
            await trio.sleep(ttl_of(as_duration(self._ttl_ms)) / 3_000)
            if (lease_id := self._lease_id) is None or not self._has_registered:
                continue
            try:
                if not (await client.leases.info(lease_id))["key_count"]:
                    await client.put(self._key, self._value, lease=lease_id, expected_revision=0)
                    self._report("lost", "the key was deleted")
                    self._report_renewal(lease_id, None)
            except TremulaError as error:
                # `_keep_registered` reports outages, and replaces a lease that is gone.
                if is_permanent(error) and error.code not in (UNKNOWN_LEASE, "revision_mismatch"):
                    self._report("retrying", str(error))

    def _report_renewal(self, lease_id: int, problem: str | None) -> None:
        if problem is None:
            self._report("registered", f"lease {format_lease_id(lease_id)}")
        else:
            self._report("retrying", problem)

    def _report(self, state: str, detail: str) -> None:
        """Print a change of state to standard error. Standard output is the command's."""
        if state != self._last_state and self._out.as_json:
            self._out.json_note({"key": self._key, "state": state, "detail": detail})
        elif state != self._last_state:
            self._out.note(f"{self._key}: {state}: {detail}")
        self._last_state = state


COMMANDS = {"lease run": _run}
