"""Call every route with `curl` on a three-node TLS cluster, before and after a leader failure."""

import shutil
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest
from trio.to_thread import run_sync as in_thread

from cluster.core.security.certs import issue
from cluster.gateway.requests.route_call import PREFIX
from cluster.gateway.routes.table import ROUTES
from tests.cluster.gateway.examples import HANDLER, ExampleRunner
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.processes import CLIENT, RealCluster
from tremula.net.identity import HolderKind


def test_every_route_has_an_example() -> None:
    """Each example calls its own route."""
    for route in ROUTES:
        head, _, _ = route.path.partition("{")
        assert f"$api{head}" in route.example, route


@pytest.mark.slow
@pytest.mark.costly
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
async def test_every_route_works_before_and_after_the_leader_dies(tmp_path: Path) -> None:
    """The test does not wait for the election, so the first requests after the kill find no
    leader."""
    async with RealCluster(tmp_path / "nodes", tls=True, settings=HANDLER) as cluster:
        at = cluster.certificates
        assert at is not None
        now = datetime.now(UTC)
        issue(at, "web", kind=HolderKind.NODE, hosts=("localhost",), days=1, now=now)
        tls = (
            "--ca", at / "ca.crt", "--certificate", at / f"{CLIENT}.crt",
            "--key-file", at / f"{CLIENT}.key",
            "--tls-certificate", at / "web.crt", "--tls-key", at / "web.key",
        )  # fmt: skip
        endpoints = ",".join(str(cluster.endpoint(label)) for label in cluster.nodes)
        with ExitStack() as stack:
            (port,) = free_port_numbers(1)
            gateway = gateway_process(endpoints, f"127.0.0.1:{port}", *map(str, tls))
            await in_thread(stack.enter_context, gateway)
            async with cluster.client() as client:
                created = await client.request("token.create", ["me", None, ["admin"]])
            walk = ExampleRunner(
                f"https://localhost:{port}{PREFIX}", created["token"], at / "ca.crt"
            )
            await in_thread(walk.run_all)
            await cluster.kill(await cluster.leader())
            await in_thread(walk.run_all)
