"""Pack the TypeScript client, install it, and run its tests against real nodes."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from docs.tools import typescript
from tests.harness.gateways import gateway_process
from tests.harness.paths import ROOT
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import RealCluster, make_ca, make_certificate
from tremula.version import VERSION

PACKAGE = ROOT / "clients" / "typescript"
ESBUILD = "esbuild@0.28.2"  # not a dependency of the package, which users build themselves
SIGNAL_EXIT = ("signal-exit@4.1.0", "signal-exit-3@npm:signal-exit@3.0.7")
HOOKS = '[hooks]\nmodules = ["tests.typescript.loading"]\n'
FEW_KEYS = "[limits.client]\nidempotency_bytes_max = 40000\n"
# The option --revision-margin would need ten restores to get there.
RESTORE_BEYOND_2_53 = """
from cluster.cli import main
from cluster.cli.backup import restore
plan = restore._plan
restore._plan = lambda config, _, paused: plan(config, 2**54, paused)
main()
"""


def run(folder: Path, *command: str | Path, **variables: str) -> str:
    """Run a command that must succeed, and return its output."""
    environment = {**os.environ, "npm_config_prefer_offline": "true", **variables}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def install(folder: Path) -> Path:
    """Pack a fresh copy, and compile the tests in a project that has installed the result."""
    if shutil.which("npm") is None and not os.environ.get("CI"):
        pytest.skip("install Node.js 26 or newer, with npm")
    source, project = folder / "source", folder / "project"
    shutil.copytree(PACKAGE, source, ignore=shutil.ignore_patterns("node_modules", "dist"))
    archive = run(source, "npm", "pack").splitlines()[-1]
    shutil.copytree(source / "test", project)
    (project / "package.json").write_text("{}")
    run(project, "npm", "install", "--offline", "--no-audit", source / archive)
    assert [each.name for each in project.glob("node_modules/[!.]*")] == ["tremula-client"]
    run(project, "npm", "install", "--no-audit", *SIGNAL_EXIT)
    tools = source / "node_modules"
    run(project, tools / ".bin" / "tsc", "--typeRoots", tools / "@types")
    bundling = "--bundle", "--minify", "--platform=node", "--format=esm", "--outfile=bundle.mjs"
    run(project, "npx", "--yes", ESBUILD, "server.mjs", *bundling)
    return project


async def run_suite(project: Path, name: str, **variables: str) -> None:
    command = ["node", "--test-reporter=spec", f"{name}.test.mjs"]
    done = await trio.run_process(command, cwd=project, env=os.environ | variables, check=False)
    assert done.returncode == 0, f"{name}.test.mts failed; see the captured output"


async def check_features(project: Path, folder: Path) -> None:
    """Use one node with TLS, tokens, and revisions that a JavaScript number cannot hold."""
    make_ca(certificates := folder / "certificates")
    make_certificate(certificates, "web")
    tls = f"--tls-certificate={certificates}/web.crt", f"--tls-key={certificates}/web.key"
    async with RealCluster(folder, "a", settings=HOOKS) as cluster:
        node = cluster.nodes["a"]
        async with cluster.client() as client:
            token = (await client.request("token.create", ["root", None, ["admin"]]))["token"]
        variables = {**cluster.cli_environment(), "TREMULA_TOKEN": token}
        run(folder, sys.executable, "-m", "cluster.cli", "backup", "create", "backup", **variables)
        await cluster.kill("a")
        shutil.rmtree(node.data_dir)
        restore = "backup", "restore", "backup", "--config", node.file
        run(folder, sys.executable, "-c", RESTORE_BEYOND_2_53, *restore)
        await cluster.start("a")
        address = f"{HOST}:{free_port_numbers(1)[0]}"
        with ExitStack() as stack:
            stack.enter_context(gateway_process(str(cluster.endpoint("a")), address, *tls))
            command = [sys.executable, "-m", "tests.typescript.shipping"]
            stack.callback(stack.enter_context(subprocess.Popen(command, env=variables)).kill)  # noqa: ASYNC220
            variables |= {"TREMULA_API": f"https://{address}", "CA": f"{certificates}/ca.crt"}
            await run_suite(project, "features", **variables)
            variables["NODE_EXTRA_CA_CERTS"] = variables["CA"]  # for `fetch`
            await run_suite(project, "browser", **variables)


async def check_failover(project: Path, folder: Path) -> None:
    """Let the suite pause a gateway and kill the leader."""
    async with RealCluster(folder, settings=FEW_KEYS) as cluster:
        nodes = ",".join(str(cluster.endpoint(label)) for label in cluster.nodes)
        addresses = [f"{HOST}:{port}" for port in free_port_numbers(2)]
        for node in cluster.nodes.values():
            node.may_exit = True
        async with cluster.client() as client:
            await client.request("retention.set", ["lossy", None, 1])
        with ExitStack() as stack:
            first, _ = (stack.enter_context(gateway_process(nodes, each)) for each in addresses)
            pids = {"gateway": first.pid} | {name: n.pid for name, n in cluster.nodes.items()}
            urls = ",".join(f"http://{each}" for each in addresses)
            await run_suite(project, "failover", TREMULA_API=urls, PIDS=json.dumps(pids))
        assert sum(node.running for node in cluster.nodes.values()) == 2


@pytest.mark.slow
@pytest.mark.costly
async def test_the_packed_client_works_against_real_nodes(tmp_path: Path) -> None:
    """It is one test, because each pytest worker would build the package again."""
    project = install(tmp_path)
    await check_features(project, tmp_path / "one")
    await check_failover(project, tmp_path / "three")


def test_the_types_match_the_openapi_document() -> None:
    """A change of a route must reach the client."""
    is_current = typescript.TARGET.read_text() == typescript.render()
    assert is_current, "the TypeScript types are outdated: run ./dev docs --generate"


def test_the_package_has_our_version_and_names_no_registry() -> None:
    """A lock file with URLs would install only where that registry is reachable."""
    assert json.loads((PACKAGE / "package.json").read_text())["version"] == VERSION
    assert "://" not in (PACKAGE / "package-lock.json").read_text()
