"""kubeadm's preflight checks, with Tremula as the external etcd."""

import json
import re
from pathlib import Path

import pytest

from tests.cluster.gateway.etcd.tls_port import certificate, tls_node
from tests.harness.etcd.ports import HOST, live_port
from tests.harness.etcd.processes import run
from tests.harness.etcd.programs import program

PROGRAMS = ("kubernetes",)
pytestmark = pytest.mark.slow


async def etcd_problems(folder: Path, url: str, **files: Path) -> list[str]:
    """Run the preflight, and return its complaints about etcd, but not those about this machine.

    It pulls no images in a dry run, and asks no server for a version that is given. With an empty
    PATH and a socket that does not exist, it reaches no service manager or container runtime.
    """
    kubeadm = program("kubernetes", "kubeadm")
    version = (await run([kubeadm, "version", "--output=short"], folder)).stdout.strip()
    node = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},  # its own; loopback is refused
        "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{folder}/none"},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": version,
        "certificatesDir": str(folder / "pki"),
        "etcd": {"external": {"endpoints": [url], **files}},
    }
    documents = ({"apiVersion": "kubeadm.k8s.io/v1beta4", **each} for each in (node, cluster))
    config = folder / "kubeadm.yaml"
    config.write_text("\n---\n".join(json.dumps(each, default=str) for each in documents))
    options = f"--config={config}", "--dry-run", "--ignore-preflight-errors=all", "--v=1"
    done = await run(
        [kubeadm, "init", "phase", "preflight", *options],
        folder,
        environment={"PATH": str(folder / "none"), "KUBEADM_INIT_DRYRUN_DIR": str(folder)},
    )
    output = done.stdout + done.stderr
    assert "validating the external etcd version" in output
    assert "Would pull the required images" in output
    return re.findall(r"\[WARNING ExternalEtcd.*", output)


async def test_the_preflight_accepts_the_plain_port(tmp_path: Path) -> None:
    """It requires a minimum version."""
    with live_port(tmp_path) as port:
        assert await etcd_problems(tmp_path, f"http://{HOST}:{port.etcd.port}") == []


async def test_the_preflight_accepts_the_port_with_tls(tmp_path: Path) -> None:
    """kubeadm presents the certificate that kube-apiserver will use."""
    async with tls_node(tmp_path / "node") as (_, port, ca):
        crt, key = certificate(ca.parent, "kube-apiserver")
        files = {"caFile": ca, "certFile": crt, "keyFile": key}
        assert await etcd_problems(tmp_path, f"https://{HOST}:{port}", **files) == []
