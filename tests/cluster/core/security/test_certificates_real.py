"""Revocation and reloading on the ports and the child processes of real nodes."""

import json
import shutil
import ssl
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
from trio.to_thread import run_sync as in_thread

from cluster.core.security.certs import read_info
from tests.cluster.core.security.certificate_users import FORWARD, HOOKS, MODULE, cli
from tests.harness.cli_node import run
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import CLIENT, RealCluster
from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import ClientOptions, open_trio_client
from tremula.errors import Unauthorized
from tremula.net.tls import client_context


async def get(port: int, path: str, tls: ssl.SSLContext, token: str = "") -> tuple[int, str]:
    """Return the status and the body of an HTTPS response."""

    def request() -> tuple[int, str]:
        connection = HTTPSConnection(HOST, port, timeout=TIMEOUT_S, context=tls)
        try:
            connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    return await in_thread(request)


@pytest.mark.slow
async def test_a_revocation_reaches_every_port(tmp_path: Path) -> None:
    """It ends a stream with a token at another node, the metrics, and a node's peer sessions."""
    (port,) = free_port_numbers(1)
    cluster, at = RealCluster(tmp_path, tls=True), tmp_path / "certificates"
    cluster.nodes["b"].environment = {"TREMULA__LISTEN__HTTP": f"0.0.0.0:{port}"}
    run("certs", "issue", "ann", "--client", "--dir", str(at))
    ann = client_context(at / "ca.crt", at / "ann.crt", at / "ann.key")
    for record in [at / "ann.crt", *(at / "issued").iterdir()]:
        record.unlink()  # as if the CA had kept no copy, and ann had taken her files
    revoke_ann = partial(cli, cluster, "certs", "revoke", "ann", "--dir", str(at))
    cluster.initial_members = ("a", "c")  # the harness cannot probe b over TLS
    await cluster.nodes["b"].start()
    async with cluster, cluster.client("a") as admin:
        await cluster.until_logged("b", "serving")
        assert "while it is connected" in (await revoke_ann()).err
        options = ClientOptions(token=(await admin.tokens.create("t", roles=["admin"]))["token"])
        async with (
            open_trio_client([cluster.endpoint("b")], tls=ann, options=options) as client,
            client.subscribe("orders.>") as events,
        ):
            assert (await get(port, "/metrics", ann))[0] == 200
            assert (await revoke_ann()).code == 0
            with pytest.raises(Unauthorized, match="is revoked"):
                await anext(events)
        assert await get(port, "/metrics", ann) == (403, "the certificate 'ann' is revoked\n")
        last = (await admin.query_events(pattern="hooks.audit.changed")).events[-1]
        assert (last.actor, *last.data[1:3]) == (CLIENT, "certificate.revoke", "ann")

        await admin.tokens.revoke_certificate("c", read_info(at / "c.crt").key_id)
        await cluster.until_logged("c", "the certificate 'c' is revoked")
        await admin.put("k", b"v")
        run("certs", "renew", "c", "--new-key", "--dir", str(at))
        async with cluster.client("c") as client:
            assert await client.get("k") is not None


@pytest.mark.slow
async def test_gateway_handlers_and_forwarding_follow_a_rotation(tmp_path: Path) -> None:
    """Each of them has a connection from the old CA, and works when that CA is gone."""
    (port,) = free_port_numbers(1)
    (tmp_path / "copying.py").write_text(MODULE)
    settings = f'{HOOKS}[gateway]\nlisten = "0.0.0.0:{port}"\n'
    cluster, at = RealCluster(tmp_path, "a", tls=True, settings=settings), tmp_path / "certificates"
    token_file = tmp_path / "forward.token"
    forward = FORWARD.format(endpoint=cluster.endpoint("a"), token_file=token_file, files=at)
    async with cluster, cluster.client() as client:
        token = (await client.tokens.create("t", roles=["admin"]))["token"]
        token_file.write_text(token)
        await cluster.until_logged("a", "gateway serves")
        source = RealCluster(tmp_path / "source", "c", settings=forward)

        async def use_all() -> str:
            await publisher.publish("orders.created", b"1")
            await until(partial(client.get, "copied"), "both handlers ran")
            await client.delete("copied")
            path = "/api/v1/certificates/status"
            return str(json.loads((await get(port, path, trust, token))[1])["issuer"])

        async with source, source.client() as publisher:
            trust = client_context(at / "ca.crt")
            old = await use_all()
            for step in ("start", "switch", "finish"):
                result = await cli(cluster, "certs", "rotate-ca", step, "--dir", str(at))
                assert result.code == 0, result.err
            assert (await cli(cluster, "certs", "status", "--dir", str(at))).code == 0
            trust = client_context(at / "ca.crt")
            assert await use_all() != old
            shutil.copy(at / "a.key", at / f"{CLIENT}.key")
            shutil.copy(at / f"{CLIENT}.crt", at / "a.crt")
            assert await use_all() != old, "mismatched files change nothing"
