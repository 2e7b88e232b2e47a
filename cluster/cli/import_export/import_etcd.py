"""`cluster import etcd`: copy the keys and leases of a running etcd.

The import reads etcd at one revision into a temporary snapshot (`_read`), checks that against the
cluster's keys (`_compare`), and writes it (`_write`). It then checks that etcd has not changed
meanwhile. A second run skips the keys that the first one has written.
"""

import os
import ssl
from contextlib import aclosing, closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure, failure_of
from cluster.cli.framework.bulk import write_all
from cluster.cli.framework.files import read_file, show_progress
from cluster.cli.framework.session import BreakGlass, Cli, unwrap_error
from cluster.cli.import_export.exports import EXAMPLES_MAX, quoted
from cluster.cli.import_export.importing import IMPORT_TIMEOUT_S
from cluster.cli.import_export.transfer import entries
from cluster.core.config.etcd import missing_packages
from cluster.core.system.terminal import count_of
from tremula.client import TrioClient
from tremula.limits.keys import LEASES_MAX
from tremula.net.address import Address, parse_address
from tremula.net.tls import load_files
from tremula.values.encoding import NotText, decode_secret

if TYPE_CHECKING:  # they need the extra
    from cluster.cli.import_export.etcd.snapshot import Snapshot
    from cluster.cli.import_export.etcd.source import EtcdSource

PASSWORD_VARIABLE: Final = "TREMULA_ETCD_PASSWORD"
CREDENTIAL_BYTES_MAX: Final = 4_096
QUIET_S: Final = 2.0  # how long the source must be unchanged before anything is written
_STOP_WRITERS: Final = "Stop all programs that write to etcd"
_keys = partial(count_of, noun="key")


async def _import_etcd(
    cli: Cli,
    url: Annotated[
        str,
        typer.Option(
            "--from", metavar="URL", help="Client URL of an etcd member, such as https://etcd:2379."
        ),
    ],
    from_ca: Annotated[
        Path | None,
        typer.Option("--from-ca", help="CA certificate file of etcd. Default: the system's CAs."),
    ] = None,
    from_certificate: Annotated[
        Path | None, typer.Option("--from-certificate", help="Client certificate file for etcd.")
    ] = None,
    from_key: Annotated[
        Path | None, typer.Option("--from-key-file", help="Private key file of that certificate.")
    ] = None,
    user: Annotated[
        str | None, typer.Option("--from-user", help="An etcd user who may read all keys.")
    ] = None,
    password_file: Annotated[
        Path | None,
        typer.Option(
            "--from-password-file",
            help=f"File with that user's password. Alternatively, set {PASSWORD_VARIABLE}.",
        ),
    ] = None,
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace keys that exist here with other values.")
    ] = False,
    skip_invalid: Annotated[
        bool,
        typer.Option("--skip-invalid", help="Leave out the keys and leases that cannot be stored."),
    ] = False,
    allow_writers: Annotated[
        bool,
        typer.Option("--allow-writers", help="Import even if etcd is changing, for a rehearsal."),
    ] = False,
    break_glass: BreakGlass = None,
) -> None:
    """Copy all keys and leases of an etcd, as they are at one revision.

    Stop its writers first. Everything is read and checked before anything is written, and the
    cluster's revisions continue above etcd's. Run it again to finish an interrupted import.
    """
    if missing_packages():
        hint = "Install the extra `etcd`: pip install '.[etcd]' in a checkout"
        raise Failure("the libraries for etcd's API are missing", hint=hint, code=Exit.USAGE)
    from cluster.cli.import_export.etcd.channel import CallFailed, Channel, NoResponse
    from cluster.cli.import_export.etcd.snapshot import Snapshot
    from cluster.cli.import_export.etcd.source import EtcdSource

    address, tls = _connection(url, from_ca, from_certificate, from_key)
    password = _password(user, password_file)
    channel = Channel(address, tls, cli.timeout_s)
    source = EtcdSource(channel, user, password)
    timeout_s = max(cli.timeout_s, IMPORT_TIMEOUT_S)
    with closing(Snapshot()) as snapshot:
        async with aclosing(channel):
            try:
                await _read(cli, source, snapshot, skip_invalid, allow_writers)
            except (NoResponse, CallFailed) as error:
                hint = "Check the URL, its scheme, and the options that start with --from."
                code = Exit.UNAVAILABLE if isinstance(error, NoResponse) else Exit.DEFINITE_ERROR
                raise Failure(f"cannot read {url}: {error}", hint=hint, code=code) from None
            keys = len(snapshot)
            async with cli.client() as client:
                if source.is_port_of((await client.status())["cluster_id"] or ""):
                    hint = "Nothing was imported. Give --from the URL of the etcd to copy."
                    raise Failure(f"{url} is the etcd port of this cluster", hint=hint)
                await _compare(client, snapshot, overwrite)
            async with cli.writer(break_glass, timeout_s=timeout_s) as client:
                revision = await _write(cli, client, snapshot)
            try:
                writes = 0 if allow_writers else await snapshot.count_writes(source)
            except (NoResponse, CallFailed) as error:
                message = f"imported, but cannot check that etcd is still unchanged: {error}"
                raise _incomplete(message, "Run the same command again.") from None
        if writes:
            hint = f"{_STOP_WRITERS}, delete the imported keys, and import again."
            raise _incomplete(f"imported, but etcd had {count_of(writes, 'write')} meanwhile", hint)
        _print_totals(cli, snapshot, keys, revision)


def _connection(
    url: str, ca: Path | None, certificate: Path | None, key: Path | None
) -> tuple[Address, ssl.SSLContext | None]:
    scheme, _, rest = url.rpartition("://")
    if "@" in url:  # do not repeat a password
        raise typer.BadParameter("--from: pass the user with --from-user, not in the URL")
    try:
        address = parse_address(rest.removesuffix("/"))
    except ValueError:
        address = None
    if address is None or scheme not in ("", "http", "https"):
        raise typer.BadParameter(f"--from: expected one URL like https://etcd:2379, got {url!r}")
    has_files = bool(ca or certificate or key)
    if scheme == "http" and has_files:
        raise typer.BadParameter("--from must start with https:// to use certificates")
    if (certificate is None) != (key is None):
        raise typer.BadParameter("--from-certificate and --from-key-file must be given together")
    if scheme != "https" and not has_files:
        return address, None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # etcd 3.4 has only TLS 1.2
    if ca is None:
        context.load_default_certs()
    return address, load_files(context, ca, certificate, key)


def _password(user: str | None, file: Path | None) -> str:
    password = os.environ.get(PASSWORD_VARIABLE)
    if user is None:
        if file is not None:
            raise typer.BadParameter("--from-password-file requires --from-user")
        return ""
    if file is not None:
        try:
            password = decode_secret(read_file(file, CREDENTIAL_BYTES_MAX)).rstrip("\r\n")
        except NotText:
            raise typer.BadParameter(f"--from-password-file: {file} is not text") from None
    if not password:
        raise typer.BadParameter(f"--from-user needs --from-password-file or {PASSWORD_VARIABLE}")
    if len((user + password).encode()) > CREDENTIAL_BYTES_MAX:
        raise typer.BadParameter(f"user and password have more than {CREDENTIAL_BYTES_MAX} bytes")
    return password


async def _read(
    cli: Cli, source: EtcdSource, snapshot: Snapshot, skip_invalid: bool, allow_writers: bool
) -> None:
    """Read the source, and refuse it if it is changing or cannot be stored."""
    await source.log_in()
    quiet_until = trio.current_time() + QUIET_S
    with show_progress(cli.out, "reading etcd", _keys) as progress:
        await snapshot.read(source, progress)
    if snapshot.problems and not skip_invalid:
        hint = "Nothing was imported. Remove them from etcd, or leave them out with --skip-invalid."
        raise Failure(f"cannot store: {_examples(snapshot.problems)}", hint=hint)
    if len(snapshot.ttls_ms) > LEASES_MAX:
        message = f"etcd has {len(snapshot.ttls_ms)} leases, more than {LEASES_MAX}"
        raise Failure(message, hint="Nothing was imported. Revoke some, or wait until they expire.")
    if not allow_writers:
        await trio.sleep_until(quiet_until)
        if writes := await snapshot.count_writes(source):
            message = f"etcd is still changing: {count_of(writes, 'write')} while it was read"
            hint = f"Nothing was imported. {_STOP_WRITERS}, or rehearse with --allow-writers."
            raise Failure(message, hint=hint)


async def _compare(client: TrioClient, snapshot: Snapshot, overwrite: bool) -> None:
    """Refuse to replace keys, and drop those that an earlier run has imported."""
    conflicts = []
    async with aclosing(entries(client, "")) as existing:
        async for entry in existing:
            if (found := snapshot.find(entry.key)) is None:
                continue
            if (found.value, found.lease, None) != (entry.value, entry.lease, entry.expires_ms):
                conflicts.append(quoted(entry.key.encode()))
            elif entry.mod_revision > snapshot.revision:
                snapshot.drop(entry.key)
    if conflicts and not overwrite:
        hint = "Nothing was imported. --overwrite replaces them."
        raise Failure(f"keys exist here with other values: {_examples(conflicts)}", hint=hint)


async def _write(cli: Cli, client: TrioClient, snapshot: Snapshot) -> int:
    from cluster.cli.import_export.etcd.writer import raise_revision, write_snapshot

    await raise_revision(client, snapshot)
    try:
        with show_progress(cli.out, "importing", _keys) as progress:
            await write_snapshot(client, snapshot, partial(write_all, client), progress)
        return int((await client.status())["revision"])
    except Exception as error:
        if (failure := failure_of(unwrap_error(error))) is None:
            raise
        hint = f"{failure.hint} Keys imported so far are kept. Run the same command to finish."
        raise _incomplete(f"the import stopped: {failure.message}", hint.strip()) from None


def _incomplete(message: str, hint: str) -> Failure:
    return Failure(message, hint=hint, code=Exit.UNKNOWN_OUTCOME)


def _examples(texts: list[str]) -> str:
    rest = f"; and {len(texts) - EXAMPLES_MAX} more" if len(texts) > EXAMPLES_MAX else ""
    return "; ".join(texts[:EXAMPLES_MAX]) + rest


def _print_totals(cli: Cli, snapshot: Snapshot, keys: int, revision: int) -> None:
    if snapshot.problems:
        cli.out.note(f"warning: left out: {_examples(snapshot.problems)}", style="yellow")
    if snapshot.expired_keys:
        cli.out.note(f"left out {_keys(snapshot.expired_keys)} whose leases have expired")
    leases = len(snapshot.ttls_ms)
    cli.out.print_result(
        f"imported {_keys(keys)} and {count_of(leases, 'lease')} at etcd's revision "
        f"{snapshot.revision}\nthe cluster is at revision {revision}",
        {
            "keys": keys,
            "written": len(snapshot),
            "leases": leases,
            "expired": snapshot.expired_keys,
            "skipped": snapshot.problems,
            "source_revision": snapshot.revision,
            "revision": revision,
        },
    )


COMMANDS = {"import etcd": _import_etcd}
