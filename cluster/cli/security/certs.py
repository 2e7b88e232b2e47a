"""`cluster certs ...`: create and rotate a CA, and issue, renew and revoke its certificates."""

import os
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from pathlib import Path
from shlex import quote
from typing import Annotated, Any

import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.console.output import Output
from cluster.cli.console.times import show_time, wall_ms_of
from cluster.cli.deployment.files import read_certificate_role
from cluster.cli.framework.all_nodes import PROBE_TIMEOUT_S, request_all
from cluster.cli.framework.session import Cli
from cluster.core.security import rotation
from cluster.core.security.ca_directory import CaDirectory, CertificateFile, find_ca
from cluster.core.security.certs import (
    CA_DAYS,
    LEAF_DAYS_DEFAULT,
    IssuedCertificate,
    create_ca,
    issue,
    read_info,
    record_path,
)
from tremula.errors import TremulaError
from tremula.net.address import parse_address
from tremula.net.identity import HolderKind

ID_DIGITS = 8  # of a key id in a table

Directory = Annotated[
    Path, typer.Option("--dir", help="Directory of the CA, or the one that `cluster init` wrote.")
]
Hosts = Annotated[
    list[str] | None,
    typer.Option("--host", help="IP address or DNS name at which the node is reached. Repeatable."),
]


class RotationStep(StrEnum):
    """A step of a CA rotation."""

    START = "start"
    SWITCH = "switch"
    FINISH = "finish"


def _init(
    out: Output,
    directory: Annotated[
        Path, typer.Argument(help="Directory for the CA files. It is created if needed.")
    ],
    cluster: Annotated[str, typer.Option("--cluster", help="Name of the cluster.")] = "tremula",
) -> None:
    """Create a certificate authority (CA). Do not copy its key to the nodes."""
    issued = create_ca(find_ca(directory), cluster, datetime.now(UTC))
    _show(out, issued)
    out.note(f"next: cluster certs issue NAME --host ADDRESS --dir {directory}")


def _issue(
    out: Output,
    name: Annotated[str, typer.Argument(help="Name of the node or client.")],
    host: Hosts = None,
    client: Annotated[
        bool,
        typer.Option("--client", help="Issue a client certificate, which cannot act as a node."),
    ] = False,
    directory: Directory = Path(),
    days: Annotated[int, typer.Option(help="Validity period in days.")] = LEAF_DAYS_DEFAULT,
) -> None:
    """Issue a certificate and private key for a node, or with --client for a client."""
    if client and host:
        raise typer.BadParameter("--host is not allowed with --client")
    if not client and not host:
        raise typer.BadParameter("a node needs --host with the addresses at which it is reached")
    kind = HolderKind.CLIENT if client else HolderKind.NODE
    now = datetime.now(UTC)
    hosts = tuple(_hosts(host or ()))
    _show(out, issue(find_ca(directory), name, kind=kind, hosts=hosts, days=days, now=now))
    if client:
        _note_rights(out, name, read_certificate_role(find_ca(directory).resolve().parent))


def _note_rights(out: Output, name: str, initial_role: str | None) -> None:
    """Say what a new client certificate may do. Only the running cluster knows for certain."""
    if initial_role in (None, "admin"):
        out.note(
            "This certificate alone makes its holder an admin, unless the cluster has another"
            " default role.\n`cluster certs default-role` shows that role, and `cluster certs"
            " default-role none` turns it off.",
            style="yellow",
        )
    else:
        rights = "no rights" if initial_role == "none" else f"the role {initial_role}"
        out.note(f"This certificate has {rights}, unless `cluster certs default-role` was changed.")
    out.note(f"next: cluster token create {quote(name)} --for-certificate --role ROLE")


def _renew(
    out: Output,
    holders: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME|FILE]...", help="The certificates to renew. Default: all in --dir."
        ),
    ] = None,
    directory: Directory = Path(),
    days: Annotated[
        int, typer.Option(min=1, max=CA_DAYS, help="Validity period in days, from now.")
    ] = LEAF_DAYS_DEFAULT,
    host: Hosts = None,
    new_key: Annotated[
        bool, typer.Option("--new-key", help="Also replace the private key, as after a leak.")
    ] = False,
) -> None:
    """Renew certificates in place. They keep their name, kind, hosts and key by default."""
    if new_key and not holders:
        raise typer.BadParameter("--new-key lifts revocations, so name the certificates")
    ca, now = CaDirectory(directory), datetime.now(UTC)
    if not (files := ca.select(holders or ())):
        raise Failure(f"{directory} has no certificates to renew", code=Exit.USAGE)
    if host and (len(files) > 1 or files[0].info.kind != HolderKind.NODE):
        raise typer.BadParameter("--host needs exactly one certificate, that of a node")
    if not new_key and (broken := next((f for f in files if f.has_wrong_key()), None)):
        raise Failure(
            f"{broken.path} does not match its key, as after an interrupted --new-key",
            hint=f"Run: cluster certs renew {broken.info.name} --new-key --dir {directory}",
            code=Exit.USAGE,
        )
    not_after, hosts = now + timedelta(days=days), tuple(_hosts(host or ()))
    renewed = [
        ca.renew(each, now=now, not_after=not_after, hosts=hosts, new_key=new_key) for each in files
    ]
    rows = [
        {"name": info.name, "kind": info.kind, "expires_ms": wall_ms_of(info.not_after),
         "serial": info.serial, "certificate": str(path)}
        for path, _, info in renewed
    ]  # fmt: skip
    table = [(r["name"], r["kind"], f"{not_after:%F}", r["certificate"]) for r in rows]
    out.show_table({"renewed": rows}, ("name", "kind", "expires", "file"), table)
    if not new_key:
        out.note("The keys are unchanged, so a revoked certificate stays revoked.")
    for each in files if new_key else ():
        command = f"cluster certs revoke {record_path(ca.path, each.certificate)}"
        out.note(f"The old key of {each.info.name} works until it is revoked: {command}")
    out.note("next: copy the files to their holders, which load them without a restart")


async def _status(
    cli: Cli,
    directory: Annotated[
        Path | None,
        typer.Option("--dir", help="Also check that every node has loaded the files in it."),
    ] = None,
) -> None:
    """Show the certificate and the CAs that each node uses. Exits with 1 if a node is not ready."""
    ca = None if directory is None else CaDirectory(directory)
    nodes = await _query_members(cli)
    problems = _problems(nodes, ca)
    step = ca and rotation.next_step(ca)

    def print_text() -> None:
        rows = [
            (
                node["node"], own["serial"][:ID_DIGITS], _date(own["expires_ms"]),
                node["issuer"] and node["issuer"][:ID_DIGITS],
                [each["key_id"][:ID_DIGITS] for each in node["authorities"]],
            )
            for node in nodes
            if (own := node.get("certificate"))
        ]  # fmt: skip
        cli.out.table(("node", "serial", "expires", "signed by", "trusts"), rows)
        for problem in problems:
            cli.out.note(problem, style="red")
        if ca and not problems:
            cli.out.note(f"Every node has loaded the files in {directory}.", style="green")
            if step != RotationStep.START:
                cli.out.note(f"next: cluster certs rotate-ca {step} --dir {directory}")

    cli.out.show({"nodes": nodes, "problems": problems, "ready": not problems}, print_text)
    if problems:
        raise typer.Exit(Exit.DEFINITE_ERROR)


async def _revoke(
    cli: Cli,
    holder: Annotated[
        str,
        typer.Argument(
            metavar="NAME|FILE",
            help="A certificate file, or a name to revoke all its certificates that are in --dir"
            " or connected to a node.",
        ),
    ],
    directory: Directory = Path(),
    force: Annotated[
        bool, typer.Option("--force", help="Revoke it even if a node or this command uses it.")
    ] = False,
) -> None:
    """Revoke a certificate and its renewals on all nodes, permanently."""
    names = {each.info.key_id: each.info.name for each in _find_certificates(holder, directory)}
    nodes = [each for each in await _query_members(cli) if each.get("certificate")]
    if not os.path.isfile(holder):  # noqa: ASYNC240 - nothing else is running
        # The directory may have no copy of what the CA issued.
        in_use = (each for node in nodes for each in (node["certificate"], *node["clients"]))
        names |= {each["key_id"]: holder for each in in_use if each["name"] == holder}
    if not names:
        raise Failure(
            f"{holder!r} is neither a file nor the name of a certificate in {directory} or in use",
            hint="Give the certificate's file, or run this while it is connected to a node."
            " Otherwise only `cluster certs rotate-ca` locks it out.",
            code=Exit.USAGE,
        )
    users = {read_info(cli.certificate).key_id: "this command"} if cli.certificate else {}
    users |= {each["certificate"]["key_id"]: f"node {each['node']}" for each in nodes}
    if not force and (used := names.keys() & users.keys()):
        raise Failure(
            f"{users[used.pop()]} uses this certificate, and would be locked out",
            hint="Replace it first with `cluster certs renew NAME --new-key`, or use --force.",
        )
    async with cli.client() as client:
        rows: list[dict[str, Any]] = []
        for key_id, name in names.items():
            is_changed = await client.tokens.revoke_certificate(name, key_id)
            rows.append({"name": name, "key_id": key_id, "changed": is_changed})
            if not cli.out.as_json:
                word = "revoked" if is_changed else "already revoked"
                cli.out.line(f"{word}: {name} (key {key_id[:ID_DIGITS]})")
    cli.out.show({"revoked": rows}, lambda: None)


def _find_certificates(holder: str, directory: Path) -> list[CertificateFile]:
    """Return the certificate in a file, or all that the CA has issued to a name."""
    if Path(holder).is_file():
        files = [CertificateFile.read(Path(holder))]
    else:
        files = [each for each in CaDirectory(directory).history() if each.info.name == holder]
    if any(each.certificate.issuer == each.certificate.subject for each in files):
        hint = "Replace it with `cluster certs rotate-ca`."
        raise Failure(f"{holder} is a CA, which cannot be revoked", hint=hint, code=Exit.USAGE)
    return files


async def _revoked(cli: Cli) -> None:
    """List the revoked certificates."""
    async with cli.client() as client:
        found = sorted(await client.tokens.revoked_certificates(), key=lambda r: r["revoked_ms"])
    digits = ID_DIGITS if cli.out.is_interactive else None
    rows = [
        (row["name"], row["key_id"][:digits], show_time(row["revoked_ms"]), row["revoked_by"])
        for row in found
    ]
    cli.out.show_table({"revoked": found}, ("name", "key", "revoked", "by"), rows)


async def _rotate_ca(
    cli: Cli,
    step: Annotated[
        RotationStep,
        typer.Argument(
            help="start: also trust a new CA. switch: sign the certificates with it. "
            "finish: stop trusting the old CA."
        ),
    ],
    directory: Directory = Path(),
    force: Annotated[
        bool, typer.Option("--force", help="Do not check that the nodes are ready for this step.")
    ] = False,
) -> None:
    """Replace the CA of a running cluster. Copy the changed files after each of the three steps."""
    ca, now = CaDirectory(directory), datetime.now(UTC)
    is_checked = not force and rotation.needs_ready_nodes(ca, step)
    if is_checked and (problems := _problems(await _query_members(cli), ca)):
        raise Failure(
            f"the cluster is not ready for this step: {'; '.join(problems)}",
            hint="Copy the files of the previous step and try again. --force skips the check.",
        )
    if step == RotationStep.FINISH:
        changed = rotation.finish(ca)
    else:
        changed = (rotation.start if step == RotationStep.START else rotation.switch)(ca, now)
    files = [str(path) for path in changed]
    cli.out.show({"step": step, "files": files}, lambda: cli.out.line("\n".join(files)))
    if step == RotationStep.SWITCH and (names := rotation.holders_left_behind(ca, now)):
        cli.out.note(
            f"The files of {', '.join(sorted(names))} are elsewhere. Renew those that are still in"
            f" use: cluster certs renew FILE --dir {directory}",
            style="yellow",
        )
    cli.out.note(f"next: copy these files, then run: cluster certs status --dir {directory}")


async def _query_members(cli: Cli) -> list[dict[str, Any]]:
    """Return each member's `certificate.status`, or only its name and a `problem`."""
    async with cli.client() as client:
        members = [member.name for member in await client.members()]
        addresses = (await client.status())["client_addresses"]
    responses = await request_all(cli, "certificate.status")
    found = {each["node"]: each for each in responses if not isinstance(each, TremulaError)}
    for name in set(members) - found.keys():
        found[name] = {"node": name, "problem": "no response; add its address to --endpoints"}
        try:
            if address := addresses.get(name):
                timeout_s = min(PROBE_TIMEOUT_S, cli.timeout_s)
                async with cli.client([parse_address(address)], timeout_s=timeout_s) as client:
                    response = await client.request("certificate.status")
                if response["node"] == name:
                    found[name] = response
        except TremulaError as error:
            found[name]["problem"] = error.message()
    return [found[name] for name in sorted(members)]


def _problems(nodes: list[dict[str, Any]], ca: CaDirectory | None) -> list[str]:
    """Return the reasons why the nodes are not ready for the next change of certificates."""
    problems, clients = [], set()
    for node in nodes:
        if problem := node["problem"] or (ca and rotation.node_problem(ca, node)):
            problems.append(f"{node['node']}: {problem}")
        elif ca:
            clients |= rotation.clients_left_behind(ca, node)
    advice = "has only a certificate from the old CA: cluster certs renew FILE"
    return [*problems, *(f"the client {name} {advice}" for name in sorted(clients))]


def _date(wall_ms: int) -> str:
    return f"{datetime.fromtimestamp(wall_ms / 1000, UTC):%F}"


async def _default_role(
    cli: Cli,
    role: Annotated[
        str | None, typer.Argument(help='A role, or "none" to require a token as well.')
    ] = None,
) -> None:
    """Show or set the role of certificates that have no entry of their own."""
    async with cli.client() as client:
        if role is None:
            found = await client.tokens.certificate_role()
            cli.out.print_result(found["role"], found)
            return
        is_changed = await client.tokens.set_certificate_role(role)
    word = "changed" if is_changed else "unchanged"
    cli.out.print_result(f"{word}: {role}", {"role": role, "changed": is_changed})
    if is_changed and role != "admin" and not cli.options.has_token:
        cli.out.note(
            "This applies to your certificate too, unless it has its own entry. If you are locked"
            " out, use --token-file DATA_DIR/operator-token on the machine of a node.",
            style="yellow",
        )


def _hosts(given: Iterable[str]) -> Iterator[str]:
    """Yield host names without ports. Each value may be a comma-separated list."""
    for text in given:
        for each in text.split(","):
            try:
                yield parse_address(each.strip()).host
            except ValueError:  # a bare host; it is validated later, with the node name
                yield each.strip().removeprefix("[").removesuffix("]")


def _show(out: Output, issued: IssuedCertificate) -> None:
    files = {"certificate": str(issued.certificate), "key": str(issued.key)}
    out.show(files, lambda: out.print_fields(files.items()))


COMMANDS = {
    "certs init": _init,
    "certs issue": _issue,
    "certs renew": _renew,
    "certs status": _status,
    "certs revoke": _revoke,
    "certs revoked": _revoked,
    "certs rotate-ca": _rotate_ca,
    "certs default-role": _default_role,
}
