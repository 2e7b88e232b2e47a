"""`cluster doctor`: diagnose the installation and the cluster without changing them.

Each check yields a finding: ok, a warning, or a problem with a remedy. `--deep` makes each node
scan its data, which takes time and disk reads.
"""

import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from importlib.metadata import distributions
from pathlib import Path
from typing import Annotated, Any

import apsw
import trio
import typer

from cluster.cli.console.output import Output
from cluster.cli.framework.all_nodes import probe_all, request_all
from cluster.cli.framework.own_grants import has_action
from cluster.cli.framework.session import Cli
from cluster.core.node.installation import conflicts
from cluster.core.security.certs import read_info
from cluster.core.security.credentials import expiry_finding
from cluster.core.system.file_permissions import permission_findings
from cluster.core.system.findings import Finding, Level, not_checked
from cluster.core.system.manual import command_for
from cluster.core.system.runbooks import describe_finding, find_runbook
from cluster.features.schedules.findings import refused_declaration
from cluster.features.support.diagnosis import (
    cluster_findings,
    find_lost_quorum,
    handler_findings,
    stall_findings,
    state_findings,
)
from tremula.errors import Forbidden, TremulaError
from tremula.net.identity import CertificateError

SCAN_TIMEOUT_MS = 600_000  # a scan takes seconds per gigabyte, and nodes allow no more by default
PROGRESS_EVERY_S = 1.0


async def _doctor(
    cli: Cli,
    deep: Annotated[
        bool,
        typer.Option("--deep", help="Also scan and compare all stored data. Needs `admin`."),
    ] = False,
) -> None:
    """Diagnose problems with the installation and the cluster. Exits with 1 if any is found.

    A check that could not run is a problem. Warnings, such as dead letters, do not change the exit
    code.
    """
    findings = [*check_installation(), *_certificate(cli), *permission_findings(cli.secret_files)]
    own = await request_all(cli, "doctor.node", timeout_ms=round(cli.timeout_s * 1000))
    if refusal := next((each for each in own if isinstance(each, Forbidden)), None):
        findings += await _check_own_handlers(cli, refusal)
        findings += await _check_own_schedules(cli)
    else:
        findings += await _check_cluster(cli, own, deep=deep)
    cli.out.show({"findings": [*map(describe_finding, findings)]}, lambda: _show(cli.out, findings))
    if any(finding.level == "problem" for finding in findings):
        raise typer.Exit(1)


async def _check_cluster(cli: Cli, own: list[Any], *, deep: bool) -> list[Finding]:
    nodes = await probe_all(cli)
    is_down = all("unreachable" in node for node in nodes) or find_lost_quorum(nodes)
    more = [] if is_down else await check_handlers(cli)
    if deep:
        with cli.out.progress("scanning") as show:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_show_scans, cli, show)
                scans = await request_all(cli, "doctor.scan", timeout_ms=SCAN_TIMEOUT_MS)
                nursery.cancel_scope.cancel()
        more += [_scan(node["endpoint"], scan) for node, scan in zip(nodes, scans, strict=True)]
    return cluster_findings(nodes, own, more)


async def _show_scans(cli: Cli, show: Callable[[str], None]) -> None:
    """Show the progress of each node until cancelled."""
    while True:
        await trio.sleep(PROGRESS_EVERY_S)
        nodes = await probe_all(cli)
        show("; ".join(f"{node['node']}: {node['scan']}" for node in nodes if node.get("scan")))


async def _check_own_handlers(cli: Cli, refusal: Forbidden) -> list[Finding]:
    """Check what a caller may see who cannot observe the cluster."""
    text = f"the nodes were not checked: {refusal.message()}"
    async with cli.client() as client:
        is_team = await has_action(client, "handlers.manage")
        rows = await client.hooks.list() if is_team else []
    level: Level = "warning" if is_team else "problem"
    unchecked = Finding("access", level, text, "Use a token with that grant.")
    return [unchecked, *state_findings(rows), *stall_findings(rows)]


async def _check_own_schedules(cli: Cli) -> list[Finding]:
    """Check the periodic jobs of the queues that the caller may work on."""
    try:
        async with cli.client() as client:
            is_worker = await has_action(client, "jobs.work")
            problems = await client.request("job.schedule_problems") if is_worker else {}
    except TremulaError as error:
        return [not_checked("schedules", error)]
    return [refused_declaration(name, reason) for name, reason in problems.items()]


def check_installation() -> Iterator[Finding]:
    """Check the local machine and Python environment."""
    version = ".".join(map(str, sys.version_info[:3]))
    yield Finding("software", "ok", f"Python {version}, SQLite {apsw.sqlite_lib_version()}")
    if lacks_optimizations(sysconfig.get_config_vars(), Path(sys.base_prefix)):
        yield Finding(
            "software",
            "ok",
            "this Python was built without optimizations, so nodes and clients run slower on it",
            "Use your distribution's Python, or build it with --enable-optimizations --with-lto.",
        )
    found = conflicts(distributions())
    for conflict in found:
        yield Finding("packages", "problem", str(conflict))
    if not found:
        yield Finding("packages", "ok", "no other distribution conflicts with Tremula's packages")


def lacks_optimizations(build: Mapping[str, Any], prefix: Path) -> bool:
    """Return whether Python is a debug build or lacks profile-guided optimization, like pyenv's."""
    if build.get("Py_DEBUG"):
        return True
    # Packagers may optimize in their own way. Debian records the options of another build.
    if prefix == Path("/usr") or (prefix / "conda-meta").is_dir():
        return False
    arguments = build.get("CONFIG_ARGS")  # Windows has none
    return arguments is not None and "--enable-optimizations" not in arguments


def _certificate(cli: Cli) -> Iterator[Finding]:
    path = cli.certificate
    if path is None:
        return
    try:
        yield expiry_finding(str(path), read_info(path).not_after, datetime.now(UTC))
    except CertificateError as error:
        yield Finding("certificate", "problem", str(error))


async def check_handlers(cli: Cli) -> list[Finding]:
    """Check the handlers, as reported by the first node that responds."""
    try:
        async with cli.client() as client:
            settings = await client.hooks.settings()
            rows = await client.request("hooks.list", [True])  # `omit_quiet`
    except TremulaError as error:
        return [not_checked("handlers", error)]
    return list(handler_findings(rows, settings))


def _scan(endpoint: str, response: Any) -> Finding:
    if isinstance(response, TremulaError):
        return Finding("scan", "problem", f"{endpoint}: {response.message()}")
    problems: list[str] = response["problems"]
    if problems:
        return Finding("scan", "problem", f"{endpoint}: {'; '.join(problems)}", response["remedy"])
    return Finding("scan", "ok", f"{endpoint}: {response['detail']}")


def _show(out: Output, findings: list[Finding]) -> None:
    styles = {"ok": "green", "warning": "yellow", "problem": "red"}
    for finding in findings:
        runbook = "" if finding.level == "ok" else f"Runbook: {command_for(find_runbook(finding))}"
        lines = filter(None, (f"{finding.check}: {finding.detail}", finding.remedy, runbook))
        text = f"\n{'':10}".join(lines)
        out.coloured(f"{finding.level:<8}  ", styles[finding.level], text)


COMMANDS = {"doctor": _doctor}
