"""`cluster init`: write the files of a production cluster, or of a node that joins it."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from shlex import quote
from typing import Annotated

import typer

from cluster.cli.console.outcome import DISK_FULL_ERRNOS, Exit, Failure
from cluster.cli.console.output import Output
from cluster.cli.deployment import files
from cluster.cli.deployment.layout import ADMIN, CA, NodeAddress, is_one_machine, parse_nodes
from cluster.core.config.initial import TOKEN_NAME
from tremula.net.address import check_host

_NODES = "NAME=HOST[:PORT],..."


def _init(
    out: Output,
    directory: Annotated[
        Path, typer.Argument(help="Directory for the files. It is created if needed.")
    ],
    nodes: Annotated[
        list[str] | None,
        typer.Option(
            metavar=_NODES,
            help="The nodes of a new cluster. PORT is the client port, 7470 by default. The peer"
            " port and the HTTP port are the next two.",
        ),
    ] = None,
    add: Annotated[
        list[str] | None,
        typer.Option(metavar=_NODES, help="Instead: nodes that join the cluster of DIRECTORY."),
    ] = None,
    host: Annotated[
        list[str] | None,
        typer.Option(
            help="A further DNS name or IP address for the certificate of each node, such as that"
            " of a load balancer. Repeatable."
        ),
    ] = None,
    gateway: Annotated[
        bool,
        typer.Option(
            "--gateway",
            help="Also serve the HTTP API and the dashboard on each node, with TLS on PORT + 3, and"
            " write a first admin token. Added nodes have a gateway if an existing one does.",
        ),
    ] = False,
) -> None:
    """Write the configuration, certificates and systemd unit of each node, and an admin credential.

    The cluster uses TLS, gives no rights to other certificates, and keeps events for 30 days, up to
    4 GiB. Existing files are never overwritten.
    """
    if bool(nodes) == bool(add):
        raise typer.BadParameter(
            "use either --nodes a=HOST,b=HOST,c=HOST for a new cluster, or --add d=HOST"
        )
    existing = files.read_nodes(directory) if add else []
    if add and not existing:
        message = f"{directory} has no nodes: name the directory of `cluster init --nodes`"
        raise Failure(message, code=Exit.USAGE)
    try:
        has_gateway = gateway or any(node.has_gateway for node in existing)
        new = parse_nodes(nodes or add or (), existing, has_gateway=has_gateway)
        for each in host or ():
            check_host(each.removeprefix("*."))
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    try:
        if add:
            files.add_nodes(directory, new, existing, host or ())
        else:
            files.create_cluster(directory, new, host or ())
    except FileExistsError as error:
        raise Failure(
            f"{error.filename} already exists and is never overwritten",
            hint="Choose another directory, or add a node to a cluster with --add NAME=HOST.",
            code=Exit.USAGE,
        ) from None
    except OSError as error:
        if error.errno not in DISK_FULL_ERRNOS:
            raise
        raise Failure(f"cannot write to {directory}: {error.strerror}") from None
    steps = "\n".join(_next_steps(directory, new, existing))
    out.show(_describe(directory, new, has_token=gateway and not add), lambda: out.line(steps))
    if nodes and len(new) < 3:
        out.note("With fewer than three nodes, losing one stops the cluster.", style="yellow")


def _describe(
    directory: Path, nodes: Sequence[NodeAddress], *, has_token: bool
) -> dict[str, object]:
    return {
        "ca": str(directory / CA),
        "admin_env": str(directory / ADMIN / files.ENVIRONMENT),
        "token_file": str(directory / ADMIN / files.TOKEN) if has_token else None,
        "nodes": [
            {
                "name": node.name,
                "config": str(directory / node.name / files.CONFIGURATION),
                "client": str(node.client),
                "peer": str(node.peer),
                "gateway": node.gateway_url,
            }
            for node in nodes
        ],
    }


def _next_steps(
    directory: Path, nodes: Sequence[NodeAddress], existing: Sequence[NodeAddress]
) -> Iterator[str]:
    for node in nodes:
        yield f"Wrote {directory / node.name}: node {node.name} at {node.client}"
    if not existing:
        yield f"Wrote {directory / ADMIN}: the admin credential"
        yield f"Wrote {directory / CA}: the CA. Keep it safe, and off the nodes."
    yield "\nNext steps:"
    if is_one_machine([*existing, *nodes]):
        yield "1. Start each node:"
        for node in nodes:
            config = quote(str(directory / node.name / files.CONFIGURATION))
            yield f"     cluster node start --config {config} &"
    else:
        yield "1. On each machine, install Tremula in /opt/tremula, copy the directory of its"
        yield "   node to /etc/tremula, and run as root:"
        yield "     useradd --system --home-dir /var/lib/tremula tremula"
        yield "     chown -R tremula: /etc/tremula"
        yield f"     cp /etc/tremula/{files.UNIT} /etc/systemd/system/"
        yield "     systemctl enable --now tremula"
    yield (
        "2. Add each node to the cluster:" if existing else "2. Check the cluster, and back it up:"
    )
    yield f"     . {quote(str(directory / ADMIN / files.ENVIRONMENT))}"
    if existing:
        yield from (f"     cluster member add {node.name} {node.peer} --promote" for node in nodes)
        yield "3. Add the new client addresses to TREMULA_ENDPOINTS, in that file and elsewhere."
    else:
        yield "     cluster doctor"
        yield "     cluster backup create first.backup"
        if url := nodes[0].gateway_url:
            yield from _gateway_steps(directory / ADMIN, url)


def _gateway_steps(admin: Path, url: str) -> Iterator[str]:
    ca, token = (quote(str(admin / name)) for name in ("ca.crt", files.TOKEN))
    yield f"3. Use the HTTP API of any node with the token {TOKEN_NAME}, which lasts 90 days:"
    yield f'     curl --cacert {ca} -H "Authorization: Bearer $(cat {token})" \\'
    yield f"         {quote(f'{url}/api/v1/whoami')}"
    yield f"   For the dashboard, trust {ca} in your browser, and open {url}/ui/"


COMMANDS = {"init": _init}
