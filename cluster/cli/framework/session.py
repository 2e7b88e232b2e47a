"""The options and the error handling that commands share.

A command is a plain function, such as `async def _get(cli: Cli, key: Key)`. Typer builds flags from
a function's signature, so `add_command` wraps it in one that also has the shared options. The
wrapper turns those into a `Cli`, runs the function under trio, and converts errors to exit codes.
"""

import errno
import inspect
import os
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import trio
import typer

from cluster.cli.console.outcome import DISK_FULL_ERRNOS, Exit, Failure, failure_of, report
from cluster.cli.console.output import Output
from cluster.cli.console.quantities import seconds_option
from cluster.cli.framework.dev_file import dev_file_path, read_dev_file
from tremula.client import ClientOptions, Endpoint, TrioClient, open_trio_client
from tremula.client.connection import environment
from tremula.errors import unwrap_single
from tremula.runtime.tasks import tracing
from tremula.values.traceparent import normalized
from tremula.values.units import as_duration

Endpoints = Annotated[
    str | None,
    typer.Option(
        "--endpoints", "-e", envvar=environment.ENDPOINTS, metavar="HOST:PORT,...",
        help="Client addresses of the nodes. Default: the running `cluster dev`.",
    ),
]  # fmt: skip
CaFile = Annotated[
    Path | None,
    typer.Option("--ca", envvar=environment.CA, help="CA certificate file. Enables TLS."),
]
CertificateFile = Annotated[
    Path | None,
    typer.Option("--certificate", envvar=environment.CERTIFICATE, help="Client certificate file."),
]
KeyFile = Annotated[
    Path | None,
    typer.Option(
        "--key-file", envvar=environment.KEY, help="Private key file of the client certificate."
    ),
]
TokenFile = Annotated[
    Path | None,
    typer.Option(
        "--token-file",
        envvar=environment.TOKEN_FILE,
        help="File that contains an access token, read again at each reconnect. "
        "Alternatively, set TREMULA_TOKEN.",
    ),
]
_timeout_option = partial(
    seconds_option, envvar=environment.TIMEOUT, show_default="10s", help="Timeout for each request."
)
TimeoutSeconds = Annotated[float, _timeout_option("--timeout")]
RequestTimeoutSeconds = Annotated[float, _timeout_option("--request-timeout")]
Wide = Annotated[
    bool, typer.Option("--wide", help="Show all columns, even if they do not fit the terminal.")
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]


BreakGlass = Annotated[
    str | None,
    typer.Option(
        "--break-glass",
        metavar="REASON",
        help="Bypass veto rules. Your name and this reason are logged.",
    ),
]
Yes = Annotated[bool, typer.Option("--yes", help="Do not prompt for confirmation.")]
Local = Annotated[
    bool,
    typer.Option("--local", help="Read from the connected node only. The result may be stale."),
]
UntilEof = Annotated[
    bool, typer.Option("--until-eof", help="Also stop when standard input is closed.")
]
Reason = Annotated[str | None, typer.Option("--reason", help="A reason to show in status output.")]


@dataclass(eq=False, repr=False)
class Cli:
    """The output and connection settings of one command invocation."""

    out: Output
    addresses: list[Endpoint]  # see `endpoints`
    tls: ssl.SSLContext | None
    certificate: Path | None
    timeout_s: float
    options: ClientOptions = field(default_factory=ClientOptions)
    secret_files: Sequence[Path | None] = ()

    @property
    def endpoints(self) -> list[Endpoint]:
        """The node addresses. Raises Failure if there are none."""
        if not self.addresses:
            raise Failure(
                "no cluster endpoints are configured",
                hint="Start a local cluster with `cluster dev`, or use --endpoints HOST:PORT "
                "or TREMULA_ENDPOINTS.",
                code=Exit.USAGE,
            )
        return self.addresses

    def client(
        self, endpoints: Sequence[Endpoint] | None = None, *, timeout_s: float | None = None
    ) -> AbstractAsyncContextManager[TrioClient]:
        """Open a client for the cluster, or for the given nodes."""
        timeout_ms = int((timeout_s or self.timeout_s) * 1000)
        options = replace(self.options, timeout=as_duration(timeout_ms))
        return open_trio_client(endpoints or self.endpoints, tls=self.tls, options=options)

    async def request(self, name: str, args: Sequence[Any] = ()) -> Any:
        """Connect, and send one request."""
        async with self.client() as client:
            return await client.request(name, args)

    @asynccontextmanager
    async def writer(
        self, break_glass: str | None, *, timeout_s: float | None = None
    ) -> AsyncIterator[TrioClient]:
        """Open a client that bypasses veto rules if `break_glass` gives a reason."""
        async with self.client(timeout_s=timeout_s) as client:
            yield client if break_glass is None else client.breaking_glass(break_glass)


def add_command(app: typer.Typer, name: str, function: Callable[..., Any]) -> None:
    """Add a command with the common options that its first parameter asks for.

    `cli` is the `Cli` of an async function that connects to a cluster. `out` is the `Output` of a
    function that needs none.
    """
    first, *own = inspect.signature(function, eval_str=True).parameters.values()
    if first.name not in ("cli", "out"):
        app.command(name)(function)
        return
    _, *connection = inspect.signature(_connect_options, eval_str=True).parameters.values()
    options = {each.name: each for each in connection} if first.name == "cli" else {}
    options["as_json"] = parameter("as_json", AsJson, False)
    if any(each.name == "timeout_ms" for each in own):  # it has its own --timeout
        options["timeout_s"] = parameter("timeout_s", RequestTimeoutSeconds, 10.0)

    def command(**arguments: Any) -> None:
        common = {key: arguments.pop(key) for key in options}
        out, call = Output(as_json=common.pop("as_json")), partial(function, **arguments)
        run_command(out, partial(_run, out, common, call) if common else partial(call, out))

    keyword = [p.replace(kind=inspect.Parameter.KEYWORD_ONLY) for p in own]
    command.__signature__ = inspect.Signature([*keyword, *options.values()])  # type: ignore[attr-defined]
    command.__annotations__ = {p.name: p.annotation for p in (*keyword, *options.values())}
    command.__doc__ = function.__doc__
    app.command(name)(command)


def run_command(out: Output, run: Callable[[], None]) -> None:
    """Run a command, and convert known errors to a message and an exit code."""
    try:
        run()
    except BaseException as error:
        cause = unwrap_error(error)
        if isinstance(cause, typer.Exit | typer.BadParameter):
            raise cause from None
        if isinstance(cause, KeyboardInterrupt):
            raise typer.Exit(130) from None
        failure = failure_of(cause)
        if isinstance(cause, OSError) and cause.errno in (errno.EPIPE, *DISK_FULL_ERRNOS):
            # Discard buffered output, so that Python does not report an error at exit.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            if cause.errno == errno.EPIPE:  # the reader closed the pipe (`| head`)
                raise typer.Exit(Exit.OK) from None
        if failure is None:
            raise
        report(failure, out)
        raise typer.Exit(failure.code) from None


def _run(out: Output, common: dict[str, Any], function: Callable[[Cli], Awaitable[None]]) -> None:
    cli = _connect_options(out, **common)
    tracing.CURRENT.set(normalized(os.environ.get(tracing.VARIABLE)))
    # Deliver Ctrl-C to the main task. In one of the client's tasks it would close the connection
    # that a graceful exit needs.
    trio.run(partial(function, cli), restrict_keyboard_interrupt_to_checkpoints=True)


def _connect_options(
    out: Output,
    *,
    endpoints: Endpoints = None,
    tls_ca: CaFile = None,
    tls_certificate: CertificateFile = None,
    tls_key: KeyFile = None,
    token_file: TokenFile = None,
    timeout_s: TimeoutSeconds = 10.0,
) -> Cli:
    """Resolve the options that `add_command` gives to every command that connects."""
    dev = None if endpoints else read_dev_file(dev_file_path(os.environ))
    if dev and dev.ca and dev.certificate and dev.key:
        tls_ca = tls_ca or Path(dev.ca)
        tls_certificate = tls_certificate or Path(dev.certificate)
        tls_key = tls_key or Path(dev.key)
    try:
        addresses = environment.load_endpoints(",".join(dev.endpoints) if dev else endpoints)
        tls = environment.load_tls(tls_ca, tls_certificate, tls_key)
        options = environment.with_token(ClientOptions(), token_file)
    except ValueError as error:
        raise Failure(str(error), code=Exit.USAGE) from None
    if dev and not options.has_token:
        options = ClientOptions(token=dev.token)
    return Cli(out, addresses, tls, tls_certificate, timeout_s, options, (tls_key, token_file))


def unwrap_error(error: BaseException) -> BaseException:
    """Unwrap the relevant error from the exception groups that nurseries raise."""
    error = unwrap_single(error)
    if isinstance(error, BaseExceptionGroup):
        # A cancelled sibling may add unrelated errors, so prefer a known one.
        for each in error.exceptions:
            if failure_of(unwrap_error(each)):
                return unwrap_error(each)
    return error


def parameter(name: str, annotation: object, default: object) -> inspect.Parameter:
    kind = inspect.Parameter.KEYWORD_ONLY
    return inspect.Parameter(name, kind, annotation=annotation, default=default)
