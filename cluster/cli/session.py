"""What all commands that talk to a cluster share: where it is, how it is reached, how they end.

`online` turns an async function into a command with the common options; the function gets a `Cli`.
"""

import errno
import inspect
import os
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import trio
import typer

from cluster.cli.dev_file import note_path, read_note
from cluster.cli.outcome import FULL, Exit, Failure, failure_of, report
from cluster.cli.output import Output
from cluster.cli.quantities import seconds_option
from cluster.client import Client, ClientOptions, Endpoint, open_client
from cluster.config import parse_address
from cluster.security.tls import client_context
from pubsub.encoding import NotText, decode_secret

Endpoints = Annotated[
    str | None,
    typer.Option(
        "--endpoints", "-e", envvar="TREMULA_ENDPOINTS", metavar="HOST:PORT,...",
        help="Client addresses of the nodes. Default: the running `cluster dev`.",
    ),
]  # fmt: skip
CaFile = Annotated[
    Path | None,
    typer.Option("--ca", envvar="TREMULA_CA", help="Certificate authority; turns TLS on."),
]
CertificateFile = Annotated[
    Path | None, typer.Option("--certificate", envvar="TREMULA_CERTIFICATE", help="Who you are.")
]
KeyFile = Annotated[
    Path | None, typer.Option("--key-file", envvar="TREMULA_KEY", help="Key of the certificate.")
]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        "--token-file", envvar="TREMULA_TOKEN_FILE", help="Who you are; or TREMULA_TOKEN itself."
    ),
]
TimeoutSeconds = Annotated[
    float,
    seconds_option("--timeout", envvar="TREMULA_TIMEOUT", show_default="10s", help="Patience."),
]
Wide = Annotated[bool, typer.Option("--wide", help="All columns, however long the lines get.")]
AsJson = Annotated[bool, typer.Option("--json", help="JSON for programs.")]


BreakGlass = Annotated[
    str | None,
    typer.Option(
        "--break-glass", metavar="REASON", help="Ask no veto rule; the log keeps who, and why."
    ),
]


class Cli:
    """One run of a command."""

    def __init__(
        self,
        out: Output,
        *,
        endpoints: list[Endpoint],
        tls: ssl.SSLContext | None,
        certificate: Path | None,
        timeout_s: float,
        token: str | None = None,
        secret_files: Sequence[Path | None] = (),
    ) -> None:
        self.out = out
        self.token = token
        self.secret_files = secret_files
        self._endpoints = endpoints
        self.tls = tls
        self.certificate = certificate
        self.timeout_s = timeout_s

    @property
    def endpoints(self) -> list[Endpoint]:
        """Where the cluster is; a failure if nobody said so."""
        if not self._endpoints:
            raise Failure(
                "no cluster to talk to",
                hint="Start one here with `cluster dev`, or name nodes with --endpoints HOST:PORT "
                "or TREMULA_ENDPOINTS.",
                code=Exit.USAGE,
            )
        return self._endpoints

    def client(
        self, endpoints: Sequence[Endpoint] | None = None, *, timeout_s: float | None = None
    ) -> AbstractAsyncContextManager[Client]:
        """A client of the cluster, or of some of its nodes."""
        timeout_ms = int((timeout_s or self.timeout_s) * 1000)
        options = ClientOptions(timeout_ms=timeout_ms, token=self.token)
        return open_client(endpoints or self.endpoints, tls=self.tls, options=options)

    @asynccontextmanager
    async def writer(
        self, break_glass: str | None, *, timeout_s: float | None = None
    ) -> AsyncIterator[Client]:
        """A client that asks no veto rule if somebody gives a reason for that."""
        async with self.client(timeout_s=timeout_s) as client:
            yield client if break_glass is None else client.breaking_glass(break_glass)


def online(app: typer.Typer, name: str) -> Callable[[Callable[..., Awaitable[None]]], None]:
    """Register an async function as command `name`; its first parameter is the `Cli`."""

    def register(function: Callable[..., Awaitable[None]]) -> None:
        def command(**arguments: Any) -> None:
            common = {key: arguments.pop(key) for key in _COMMON}
            out = Output(as_json=common.pop("as_json"))
            finish(out, partial(_run, out, common, partial(function, **arguments)))

        own = list(inspect.signature(function, eval_str=True).parameters.values())[1:]
        keyword = [p.replace(kind=inspect.Parameter.KEYWORD_ONLY) for p in own]
        command.__signature__ = inspect.Signature([*keyword, *_COMMON.values()])  # type: ignore[attr-defined]
        command.__annotations__ = {p.name: p.annotation for p in (*keyword, *_COMMON.values())}
        command.__doc__ = function.__doc__
        app.command(name)(command)

    return register


def finish(out: Output, run: Callable[[], None]) -> None:
    """Run a command and leave with the exit code that its outcome means."""
    try:
        run()
    except BaseException as error:
        cause = only(error)
        if isinstance(cause, typer.Exit | typer.BadParameter):
            raise cause from None
        if isinstance(cause, KeyboardInterrupt):
            raise typer.Exit(130) from None
        failure = failure_of(cause)
        if isinstance(cause, OSError) and cause.errno in (errno.EPIPE, *FULL):
            # What is left of our output goes nowhere; Python must not complain of that at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            if cause.errno == errno.EPIPE:  # whoever read it has had enough (`| head`)
                raise typer.Exit(Exit.OK) from None
        if failure is None:
            raise
        report(failure, out)
        raise typer.Exit(failure.code) from None


def _run(out: Output, common: dict[str, Any], function: Callable[[Cli], Awaitable[None]]) -> None:
    cli = _connect_options(out, **common)
    # Ctrl-C ends the command itself: in a task of the client, where it could also strike, it would
    # take the connection that is needed for leaving in good order.
    trio.run(partial(function, cli), restrict_keyboard_interrupt_to_checkpoints=True)


def _connect_options(
    out: Output,
    *,
    endpoints: str | None,
    tls_ca: Path | None,
    tls_certificate: Path | None,
    tls_key: Path | None,
    token_file: Path | None,
    timeout_s: float,
) -> Cli:
    if endpoints:
        found = [text.strip() for text in endpoints.split(",") if text.strip()]
    else:
        dev = read_note(note_path(os.environ))
        found = dev.endpoints if dev else []
        if dev and dev.ca and dev.certificate and dev.key:
            tls_ca = tls_ca or Path(dev.ca)
            tls_certificate = tls_certificate or Path(dev.certificate)
            tls_key = tls_key or Path(dev.key)
    try:
        addresses: list[Endpoint] = [parse_address(text) for text in found]
    except ValueError as error:
        raise Failure(f"--endpoints: {error}", code=Exit.USAGE) from None
    if tls_ca is None and (tls_certificate or tls_key):
        raise Failure("--certificate and --key-file need --ca beside them", code=Exit.USAGE)
    tls = client_context(tls_ca, tls_certificate, tls_key) if tls_ca else None
    token = read_token(token_file) if token_file else os.environ.get("TREMULA_TOKEN")
    if not (token or endpoints) and dev:
        token = dev.token
    return Cli(
        out, endpoints=addresses, tls=tls, certificate=tls_certificate, timeout_s=timeout_s,
        token=token or None, secret_files=(tls_key, token_file),
    )  # fmt: skip


def read_token(path: Path) -> str:
    """The token that a file holds, as people save it: with a byte-order mark, a newline, or in
    the encoding of PowerShell."""
    try:
        text = decode_secret(path.read_bytes()).strip()
    except (OSError, NotText) as error:
        reason = getattr(error, "strerror", None) or "is no text"
        raise Failure(f"--token-file {path}: {reason}", code=Exit.USAGE) from None
    if not text or len(text.split()) != 1:
        raise Failure(f"--token-file {path}: one token is expected there", code=Exit.USAGE)
    return text


def only(error: BaseException) -> BaseException:
    """The one error inside nested groups: nurseries wrap what a command meant to say plainly."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if isinstance(error, BaseExceptionGroup):
        # A cancelled sibling may add noise; what the user must know is the most certain error.
        for each in error.exceptions:
            if failure_of(only(each)):
                return only(each)
    return error


def _option(name: str, annotation: object, default: object) -> inspect.Parameter:
    kind = inspect.Parameter.KEYWORD_ONLY
    return inspect.Parameter(name, kind, annotation=annotation, default=default)


_COMMON = {
    "endpoints": _option("endpoints", Endpoints, None),
    "tls_ca": _option("tls_ca", CaFile, None),
    "tls_certificate": _option("tls_certificate", CertificateFile, None),
    "tls_key": _option("tls_key", KeyFile, None),
    "token_file": _option("token_file", TokenFile, None),
    "timeout_s": _option("timeout_s", TimeoutSeconds, 10.0),
    "as_json": _option("as_json", AsJson, False),
}
