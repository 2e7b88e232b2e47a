"""`cluster lock`, `cluster elect` and `cluster locks`.

A lock is held through a lease. If that cannot be renewed, the lock counts as lost a safety *margin*
before the lease expires. The command is stopped within that margin, before the next holder starts.
"""

import os
import socket
from collections.abc import Callable
from functools import partial
from typing import Annotated, Final, NoReturn

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Brief, cell, value_fields
from cluster.cli.console.quantities import duration_option
from cluster.cli.framework.session import Cli
from cluster.cli.framework.stop_signals import until_signal
from cluster.cli.processes.foreground import ForegroundCommand, Signalled, dying_from_signals
from cluster.cli.processes.kept_command import find_program
from tremula.client import TrioClient
from tremula.client.api.locks import Contender, Lock
from tremula.client.api.locks.held_lock import TrioHeldLock
from tremula.errors import LockLost, TremulaError
from tremula.limits.keys import LOCK_DELAY_MS
from tremula.values.lease_ids import format_lease_id
from tremula.values.units import as_duration

_GRACE_SHARE: Final = 0.75  # of the margin, between SIGTERM and SIGKILL after a loss

Name = Annotated[str, typer.Argument(help="The name. Its keys are NAME/LEASE.")]
Command = Annotated[
    list[str] | None,
    typer.Argument(help="The command and its arguments, after --. Default: hold until Ctrl-C."),
]
Ttl = Annotated[
    int | None,
    duration_option(
        "--ttl", show_default="15s", help="How long it stays held after this process is killed."
    ),
]
Timeout = Annotated[
    int | None,
    duration_option("--timeout", help="Give up after this time. Default: wait forever."),
]
Try = Annotated[bool, typer.Option("--try", help="Do not wait: fail if it is held.")]
Value = Annotated[
    str | None, typer.Option("--value", help="The value that others see. Default: HOST:PID.")
]


async def _lock(
    cli: Cli,
    name: Name,
    command: Command = None,
    ttl_ms: Ttl = None,
    timeout_ms: Timeout = None,
    is_try: Try = False,
    limit: Annotated[
        int | None, typer.Option("--limit", min=1, help="Use a semaphore for this many holders.")
    ] = None,
    value: Value = None,
) -> None:
    """Run a command while holding a lock.

    The command gets the fencing token in TREMULA_LOCK_TOKEN, and its exit status is passed on. If
    the lock is lost, the command is terminated and the exit status is 3.
    """

    def make_lock(client: TrioClient) -> Lock:
        make = client.lock if limit is None else partial(client.semaphore, limit=limit)
        return make(
            name,
            value=_value(value),
            ttl=as_duration(ttl_ms),
            timeout=0 if is_try else as_duration(timeout_ms),
        )

    await _hold(cli, make_lock, command)


async def _elect(
    cli: Cli,
    name: Name,
    command: Command = None,
    value: Value = None,
    ttl_ms: Ttl = None,
    timeout_ms: Timeout = None,
    is_try: Try = False,
    observe: Annotated[
        bool, typer.Option("--observe", help="Do not campaign: print each leader until Ctrl-C.")
    ] = False,
) -> None:
    """Campaign in an election, or observe it.

    The leader runs its command as with `cluster lock`.
    """
    if observe and (command or is_try or (value, ttl_ms, timeout_ms) != (None, None, None)):
        raise typer.BadParameter("--observe takes only the name of the election")

    def campaign(client: TrioClient) -> Lock:
        wait_ms = 0 if is_try else timeout_ms
        return client.election(name).campaign(
            _value(value), ttl=as_duration(ttl_ms), timeout=as_duration(wait_ms)
        )

    if not observe:
        await _hold(cli, campaign, command)
    async with cli.client() as client:
        async for leader in client.election(name).observe():
            text = "no leader" if leader is None else f"{leader.token}\t{cell(leader.value)}"
            cli.out.print_result(text, {"name": name, "leader": leader and _fields(leader)})


async def _locks(
    cli: Cli,
    name: Annotated[
        str | None, typer.Argument(help="Show the holders and waiters of this one.")
    ] = None,
    prefix: Annotated[str, typer.Option("--prefix", help="List only names with this prefix.")] = "",
) -> None:
    """List locks, or the holders and waiters of one.

    This includes semaphores and elections.
    """
    async with cli.client() as client:
        if name is None:
            locks = await client.locks(prefix)
            table = partial(cli.out.table, ("name", "kind", "limit", "holders", "waiters"), locks)
            cli.out.show([each._asdict() for each in locks], table)
            return
        contenders = await client.contenders(name)
    rows = [
        (
            "holding" if each.is_holder else "waiting", each.token, format_lease_id(each.lease),
            each.actor, Brief(each.value),
        )
        for each in contenders
    ]  # fmt: skip
    table = partial(cli.out.table, ("state", "token", "lease", "actor", "value"), rows)
    cli.out.show([_fields(each) for each in contenders], table)


async def _hold(
    cli: Cli, make: Callable[[TrioClient], Lock], command: list[str] | None
) -> NoReturn:
    """Hold a lock, and then end this process as its command ended, or with the received signal."""
    if command:
        find_program(command[0])
    with dying_from_signals():
        async with cli.client() as client:
            ending = await _acquire_and_hold(cli, client, make(client), command)
        raise ending


async def _acquire_and_hold(
    cli: Cli, client: TrioClient, lock: Lock, command: list[str] | None
) -> typer.Exit:
    """Acquire a lock, and hold it while the command runs or until a signal arrives."""
    acquired: list[TrioHeldLock] = []

    async def acquire() -> None:
        acquired.append(await lock.acquire())
        if command:
            await _wait_for_predecessor(client, acquired[0])

    async def announce_and_wait() -> None:
        fields = {"name": held.name, "key": held.key, "token": held.token}
        cli.out.print_result(f"acquired {held.key} with token {held.token}", fields)
        await held.wait_lost()

    # `number` is the signal that interrupted the wait, if any. `acquired` may then be empty.
    number = await until_signal(acquire)
    ending = typer.Exit() if number is None else Signalled(number)
    for held in acquired:
        try:
            if command and number is None and not held.lost:
                ending = await _run(cli, held, command)
            elif not command and number is None:
                await until_signal(announce_and_wait)
        finally:
            await _release(cli, held)
    return ending


async def _wait_for_predecessor(client: TrioClient, held: TrioHeldLock) -> None:
    """Give the command of a holder whose lock was revoked the time to end."""
    try:
        delay_ms = await client.request("lock.delay", [held.key])
    except TremulaError:
        delay_ms = LOCK_DELAY_MS
    await trio.sleep(delay_ms / 1000)


async def _run(cli: Cli, held: TrioHeldLock, arguments: list[str]) -> typer.Exit:
    """Run a command until it exits or the lock is lost. None of its descendants is left."""
    variables = {
        "TREMULA_LOCK_NAME": held.name,
        "TREMULA_LOCK_KEY": held.key,
        "TREMULA_LOCK_TOKEN": str(held.token),
        "TREMULA_LOCK_FENCE": f"{held.name}:{held.token}",
        "TREMULA_LOCK_LEASE": format_lease_id(held.lease),
    }
    command = ForegroundCommand(arguments, variables)
    command.renew(held.deadline, held.margin_s)
    async with command.running(cli.out), trio.open_nursery() as nursery:
        nursery.start_soon(command.follow_lease, lambda: held.deadline, held.margin_s)
        with trio.CancelScope() as holding:
            held.on_lost = holding.cancel
            if not held.lost:
                await command.finish()
        await command.stop(held.margin_s * _GRACE_SHARE)
        nursery.cancel_scope.cancel()
    if command.is_expired:  # A renewal may have succeeded while this process was paused.
        reason = "its lease was not renewed in time"
        raise _failure(LockLost(format_lease_id(held.lease), reason, held.name))
    return await command.exit()


async def _release(cli: Cli, held: TrioHeldLock) -> None:
    try:
        await held.release()
    except LockLost as error:
        raise _failure(error) from None
    except TremulaError as error:  # The command's exit status matters more.
        cli.out.note(f"{held.name} stays held until its lease expires: {error}", style="yellow")


def _failure(error: LockLost) -> Failure:
    return Failure(error.message(), code=Exit.UNKNOWN_OUTCOME, error_code=error.code)


def _value(given: str | None) -> bytes:
    return os.fsencode(f"{socket.gethostname()}:{os.getpid()}" if given is None else given)


def _fields(contender: Contender) -> dict[str, object]:
    fields = {**contender._asdict(), "lease": format_lease_id(contender.lease)}
    value = fields.pop("value")
    return fields if value is None else fields | value_fields(value)


COMMANDS = {"lock": _lock, "elect": _elect, "locks": _locks}
