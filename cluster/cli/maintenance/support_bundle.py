"""`cluster support-bundle`: collect diagnostics of all nodes in one archive, without secrets."""

import io
import json
import os
import tarfile
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

import trio
import typer

from cluster.cli.console.outcome import Exit, Failure
from cluster.cli.framework.all_nodes import PROBE_TIMEOUT_S
from cluster.cli.framework.files import output_path
from cluster.cli.framework.session import Cli
from cluster.cli.maintenance.doctor import check_handlers, check_installation
from cluster.core.config import ConfigError, load
from cluster.core.system.findings import Finding
from cluster.core.system.private_files import open_private
from cluster.core.system.runbooks import describe_finding
from cluster.core.system.terminal import count_of
from cluster.features.support.allow_list import safe_finding, safe_setting
from cluster.features.support.diagnosis import cluster_findings, find_lost_quorum
from tremula.errors import TremulaError
from tremula.net.address import Address, parse_address
from tremula.values.units import as_duration
from tremula.version import VERSION


@dataclass
class _Node:
    """What one endpoint returned."""

    endpoint: Address
    status: dict[str, Any] | None = None
    report: dict[str, Any] = field(default_factory=dict)
    error: TremulaError | None = None  # why a part is missing

    def as_status(self) -> dict[str, Any]:
        """Return its entry as in `cluster status --json`."""
        return {"endpoint": str(self.endpoint), **(self.status or {"unreachable": str(self.error)})}


async def _support_bundle(
    cli: Cli,
    file: Annotated[
        Path | None,
        typer.Argument(
            parser=output_path, help="The new archive. Default: tremula-support-TIME.tar.gz."
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option("--config", "-c", help="Also include this configuration of a stopped node."),
    ] = None,
) -> None:
    """Collect the status, findings, configuration and metrics of all nodes, without secrets.

    Works without a quorum. If no node responds, it still writes the archive, but fails.
    """
    now = datetime.now(UTC)
    file = file or Path(f"tremula-support-{now:%Y%m%dT%H%M%SZ}.tar.gz")
    if os.path.lexists(file):  # noqa: ASYNC240 - nothing else is running
        raise Failure(f"{file} exists", hint="Name a new file.", code=Exit.USAGE)
    files: dict[str, object] = {} if config is None else {"config.json": _local_config(config)}
    with cli.out.progress("querying the nodes"):
        nodes = await _query_cluster(cli)
        files["doctor.json"] = {"findings": [*map(describe_finding, await _findings(cli, nodes))]}
    files["status.json"] = {"nodes": [node.as_status() for node in nodes]}
    responding = {node.status["node"]: node for node in nodes if node.status}
    for name, node in responding.items():
        for part in node.report.keys() - {"findings"}:
            suffix = "txt" if part == "metrics" else "json"
            files[f"nodes/{_file_name(name)}/{_file_name(part)}.{suffix}"] = node.report[part]
    missing = {str(node.endpoint): str(node.error) for node in nodes if node.error}
    summary = {"nodes": sorted(responding), "missing": missing}
    files["bundle.json"] = {"created": now.isoformat(), "version": VERSION, **summary}
    _write_archive(file, files, now)
    if not responding:
        cli.out.note(f"wrote {file}, but no node responded", style="yellow")
        raise nodes[0].error or Failure("no node responded")
    for endpoint, reason in missing.items():
        cli.out.note(f"incomplete for {endpoint}: {reason}", style="yellow")
    sentence = f"wrote {file} with {count_of(len(responding), 'node')}"
    cli.out.print_result(sentence, {"file": str(file), **summary})


def _local_config(file: Path) -> object:
    try:
        return safe_setting(load(file, os.environ))
    except ConfigError:
        hint = f"`cluster config check {file}` lists its problems."
        raise Failure(f"{file} is not a valid configuration", hint=hint, code=Exit.USAGE) from None


async def _query_cluster(cli: Cli) -> list[_Node]:
    """Query the endpoints, and then the members that are not among them."""
    nodes = await _query_all(cli, [Address(*each) for each in cli.endpoints])
    statuses = [node.status for node in nodes if node.status]
    addresses = {k: v for each in statuses for k, v in each.get("client_addresses", {}).items()}
    queried = {each["node"] for each in statuses}
    others = {parse_address(at) for name, at in addresses.items() if at and name not in queried}
    return nodes + await _query_all(cli, sorted(others - {node.endpoint for node in nodes}))


async def _query_all(cli: Cli, endpoints: Iterable[Address]) -> list[_Node]:
    nodes = [*map(_Node, endpoints)]
    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(_query, cli, node)
    return nodes


async def _query(cli: Cli, node: _Node) -> None:
    probe_ms = int(min(PROBE_TIMEOUT_S, cli.timeout_s) * 1000)
    async with cli.client([node.endpoint]) as client:
        try:
            node.status = await client.status(timeout=as_duration(probe_ms))
            try:
                node.report = await client.request("support.report")
            except TremulaError as error:  # a caller who may only observe
                node.error = error
                node.report = {
                    "findings": [*map(safe_finding, await client.request("doctor.node"))]
                }
        except TremulaError as error:
            node.error = node.error or error


async def _findings(cli: Cli, nodes: list[_Node]) -> list[Finding]:
    statuses = [node.as_status() for node in nodes]
    own = [node.report.get("findings", node.error or []) for node in nodes]
    findings = [*check_installation(), *cluster_findings(statuses, own)]
    if any(node.status for node in nodes) and find_lost_quorum(statuses) is None:
        findings += [Finding(**safe_finding(asdict(each))) for each in await check_handlers(cli)]
    return findings


def _file_name(name: str) -> str:
    """Escape a name from a node, so that it cannot leave its folder."""
    return quote(name, safe="").replace("..", "%2E%2E")


def _write_archive(path: Path, files: dict[str, object], now: datetime) -> None:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, content in sorted(files.items()):
            text = content if isinstance(content, str) else json.dumps(content, indent=2) + "\n"
            data = text.encode()
            member = tarfile.TarInfo(f"tremula-support/{name}")
            member.size, member.mode, member.mtime = len(data), 0o600, int(now.timestamp())
            archive.addfile(member, io.BytesIO(data))
    try:
        with open(path, "xb", opener=open_private) as file:
            file.write(packed.getvalue())
    except OSError as error:
        if not isinstance(error, FileExistsError) and os.path.isfile(path):
            path.unlink()
        raise Failure(f"cannot write {path}: {error.strerror}") from None


COMMANDS = {"support-bundle": _support_bundle}
