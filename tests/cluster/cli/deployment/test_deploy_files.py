"""The files in configs/deploy agree with the code and with each other, and pass their own tools.

The tests that need those tools are skipped if a tool is missing. Kubernetes and etcd come from
`./dev programs`, and the others from the PATH.
"""

import json
import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from cluster.cli.nodes.configuration import missing_files
from cluster.core.config import load
from cluster.core.config.bounds import NodeLimits
from cluster.core.config.gateway import settings_of
from cluster.core.node.shutdown import seconds_max
from tests.harness.cli_node import run
from tests.harness.etcd.programs import program
from tests.harness.paths import ROOT
from tests.harness.ports import free_port_numbers
from tests.harness.waiting import until_sync
from tremula.worker.__main__ import _parser as worker_parser
from tremula.worker.restarts import DIRECTORY_VARIABLE

DEPLOY = ROOT / "configs" / "deploy"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()
UNIT = DEPLOY / "tremula.service"
COMPOSE = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
OBJECTS = {
    (each["kind"], each["metadata"]["name"]): each
    for path in (DEPLOY / "kubernetes").glob("*.yaml")
    for each in yaml.safe_load_all(path.read_text())
}
WORKER_UNIT = DEPLOY / "tremula-worker.service"
WORKER_MANIFEST = DEPLOY / "worker.yaml"
STATEFUL_SET = OBJECTS["StatefulSet", "tremula"]["spec"]
POD = STATEFUL_SET["template"]["spec"]
(CONTAINER,) = POD["containers"]


def needs(tool: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not shutil.which(tool), reason=f"needs {tool}")


def output_of(*command: Any) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_entry_commands_exist() -> None:
    """The image, the pods and the unit start the same command, and the CLI accepts it."""
    health, start = map(json.loads, re.findall(r"CMD (\[.*\])", DOCKERFILE))
    unit = re.findall(r"^ExecStart=/usr/bin/env tremula (.*)", UNIT.read_text(), re.MULTILINE)
    assert start == CONTAINER["args"] == unit[0].split()
    for command in (health[1:], start):
        result = run(*command[:-1], "/nonexistent/node.toml")
        assert "/nonexistent/node.toml: cannot be read" in result.err


def test_supervisors_wait_for_a_graceful_shutdown() -> None:
    """Each timeout exceeds the longest shutdown with the default limits."""
    waits = [
        POD["terminationGracePeriodSeconds"],
        *(each["stop_grace_period"].removesuffix("s") for each in COMPOSE["services"].values()),
        *re.findall(r"TimeoutStopSec=(\d+)", UNIT.read_text()),
    ]
    assert min(map(int, waits)) > seconds_max(NodeLimits().hooks, has_attempts=True) == 73


def test_the_worker_files_let_a_successor_continue() -> None:
    """Their flags exist, the drain fits into the shutdown, and the record outlasts a restart."""
    unit = dict(re.findall(r"^(\w+)=(.*)", WORKER_UNIT.read_text(), re.MULTILINE))
    pod = yaml.safe_load(WORKER_MANIFEST.read_text())["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["command"] == ["tremula-worker"]
    for arguments, limit_s in [
        (unit["ExecStart"].split()[2:], int(unit["TimeoutStopSec"])),
        (container["args"], pod["terminationGracePeriodSeconds"]),
    ]:
        assert worker_parser().parse_args(arguments).drain < limit_s
    assert unit["Environment"] == f"{DIRECTORY_VARIABLE}=/run/{unit['RuntimeDirectory']}"
    assert unit["RuntimeDirectoryPreserve"] == "yes"


def test_first_start_does_not_wait_for_readiness() -> None:
    """No node is ready until all initial members run, so none may wait for that."""
    assert STATEFUL_SET["podManagementPolicy"] == "Parallel"
    assert OBJECTS["Service", STATEFUL_SET["serviceName"]]["spec"]["publishNotReadyAddresses"]
    assert CONTAINER["startupProbe"]["httpGet"]["path"] == "/livez"
    assert not any("depends_on" in each for each in COMPOSE["services"].values())


def test_one_configuration_serves_all_pods(tmp_path: Path) -> None:
    """The guide's command writes the certificates that the pods' variables select."""
    guide = (ROOT / "docs/guides/containers.md").read_text().replace("\\\n", "")
    (command,) = re.findall(r"^cluster (init .*tremula-0.*) prod$", guide, re.MULTILINE)
    assert run(*command.split(), str(tmp_path)).code == 0
    file = tmp_path / "node.toml"
    file.write_text(OBJECTS["ConfigMap", "tremula"]["data"]["node.toml"])
    for name in (f"tremula-{number}" for number in range(STATEFUL_SET["replicas"])):
        variables = {
            each["name"]: each.get("value", name)
            .replace("$(TREMULA__NODE__NAME)", name)
            .replace("/etc/tremula-tls", str(tmp_path / name))
            for each in CONTAINER["env"]
        }
        variables["TREMULA__INITIAL__ADMIN_TOKEN_HASH"] = (
            tmp_path / "admin/token-hash"
        ).read_text()
        variables["TREMULA__HOOKS__DIRECTORY"] = str(tmp_path / "admin")  # an empty ConfigMap
        config = load(file, {**variables, "TREMULA__TLS__CA": str(tmp_path / "ca/ca.crt")})
        written = load(tmp_path / name / "node.toml", {})
        for section in ("cluster", "listen", "initial"):
            assert getattr(config, section) == getattr(written, section)
        assert [*missing_files(config), *config.warnings] == []
        gateway = settings_of(config.gateway, config.tls, config.limits.gateway)
        assert (gateway.listen, gateway.certificate) == (
            written.gateway.listen,
            written.tls.certificate,
        )
        assert all(map(gateway.is_host, written.gateway.hosts))
        for port in CONTAINER["ports"]:
            listen = getattr(config.listen, port["name"], gateway.listen)
            assert listen.port == port["containerPort"]


@pytest.mark.full
@needs("systemd-analyze")
def test_systemd_accepts_the_unit_and_rates_it_as_hardened() -> None:
    """Its exposure is at most 2.0 of 10."""
    assert "tremula" not in output_of("systemd-analyze", "verify", UNIT, WORKER_UNIT)
    output_of("systemd-analyze", "security", "--offline=true", "--threshold=20", UNIT)


@pytest.mark.full
@needs("docker-compose")
def test_compose_accepts_the_file() -> None:
    """It would take a volume with a name of one letter for a Windows drive."""
    parsed = output_of("docker-compose", "-f", DEPLOY / "compose.yaml", "config")
    for service in yaml.safe_load(parsed)["services"].values():
        targets = [volume["target"] for volume in service["volumes"]]
        assert targets == ["/etc/tremula", "/etc/tremula-hooks", "/var/lib/tremula"]


@pytest.mark.full
def test_kubernetes_accepts_the_manifests_as_restricted(tmp_path: Path) -> None:
    """An API server on loopback validates them, and warns if a pod violates that standard."""
    client, peer, api = (f"127.0.0.1:{port}" for port in free_port_numbers(3))
    token = os.urandom(16).hex()
    (tmp_path / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    run("certs", "init", str(tmp_path))  # for a key that signs service accounts
    servers = {
        program("etcd", "etcd"): f"--listen-client-urls=http://{client}"
        f" --advertise-client-urls=http://{client} --listen-peer-urls=http://{peer}",
        program("kubernetes", "kube-apiserver"): f"--etcd-servers=http://{client}"
        f" --secure-port={api.partition(':')[2]}"
        " --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none"
        " --cert-dir=. --token-auth-file=tokens --service-account-issuer=https://localhost"
        " --service-account-key-file=ca.crt --service-account-signing-key-file=ca.key",
    }
    kubectl = [
        program("kubernetes", "kubectl"),
        f"--server=https://{api}", f"--token={token}", f"--kubeconfig={os.devnull}",
        f"--certificate-authority={tmp_path}/apiserver.crt", f"--cache-dir={tmp_path}/cache",
    ]  # fmt: skip
    with ExitStack() as stack:
        for path, flags in servers.items():
            server = stack.enter_context(subprocess.Popen([path, *flags.split()], cwd=tmp_path))
            stack.callback(server.kill)
        label = ["label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted"]
        until_sync(lambda: subprocess.run([*kubectl, *label], check=False).returncode == 0)
        manifests = f"--filename={DEPLOY / 'kubernetes'},{WORKER_MANIFEST}"
        applied = output_of(*kubectl, "apply", "--validate=strict", manifests)
    assert applied.count(" created\n") == len(OBJECTS) + 1
    assert "Warning" not in applied
