"""Turning off the admin rights of client certificates, on real nodes with TLS."""

import json
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from trio.to_thread import run_sync as in_thread

from cluster.core.access.operator_token import read_token
from tests.cluster.core.security.certificate_users import FORWARD, HOOKS, MODULE, cli
from tests.harness.cli_node import run
from tests.harness.leaders import stable_leader
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import CLIENT, RealCluster
from tests.harness.waiting import until
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import Forbidden, Unauthorized


def client_of(
    cluster: RealCluster, label: str, token: str | None
) -> AbstractAsyncContextManager[TrioClient]:
    """Open a client that presents the tests' certificate and a token."""
    options = ClientOptions(token=token)
    return open_trio_client([cluster.endpoint(label)], tls=cluster.context(), options=options)


@pytest.mark.slow
async def test_a_certificate_alone_grants_nothing_once_its_role_is_none(tmp_path: Path) -> None:
    """Open connections lose their rights. Tokens, handlers, forwarding and HTTP keep working."""
    (port,) = free_port_numbers(1)
    (tmp_path / "copying.py").write_text(MODULE)
    cluster = RealCluster(tmp_path, ("a", "b"), tls=True, settings=HOOKS)
    cluster.nodes["a"].settings += f'[gateway]\nlisten = "{HOST}:{port}"\n'
    async with stable_leader(cluster), cluster.client("b") as bare:
        operator = read_token(cluster.nodes["a"].data_dir)
        assert operator is not None
        reader = (await bare.tokens.create("ann", roles=["reader"]))["token"]
        admin = (await bare.tokens.create("root", roles=["admin"]))["token"]

        listed, doctor = await cli(cluster, "token", "list", "--json"), await cli(cluster, "doctor")
        assert [*listed.json] == ["tokens"]
        assert "is an admin" in listed.err
        assert "cluster certs default-role none" in doctor.out
        assert doctor.code == 0, doctor.out

        async with bare.subscribe("orders.>") as events:
            changed = await cli(cluster, "certs", "default-role", "none")
            assert (changed.code, changed.out) == (0, "changed: none\n")
            with pytest.raises(Unauthorized, match="no rights of its own"):
                await anext(events)

        async with client_of(cluster, "b", reader) as client:
            assert await client.get("k") is None
            with pytest.raises(Forbidden):
                await client.put("k", b"v")
            with pytest.raises(Forbidden):
                await client.tokens.set_certificate_role("admin")
        assert (await cli(cluster, "kv", "put", "k", "v")).code == 1
        assert (await cli(cluster, "token", "list", token=admin)).err == ""
        assert "are admins" not in (await cli(cluster, "doctor", token=admin)).out

        async with client_of(cluster, "b", admin) as client:
            (tmp_path / "forward.token").write_text(admin)
            forward = FORWARD.format(
                endpoint=cluster.endpoint("b"),
                token_file=tmp_path / "forward.token",
                files=cluster.certificates,
            )
            source = RealCluster(tmp_path / "source", ("c",), settings=forward)
            async with source, source.client() as publisher:
                await publisher.publish("orders.created", b"1")
                await until(partial(client.get, "copied"), "both handlers ran")
            audit = await client.query_events(pattern="hooks.audit.changed")
            last = audit.events[-1]
            assert (last.actor, *last.data[1:3]) == (CLIENT, "certificate_role.set", "none")

        await cluster.until_logged("a", "gateway serves")
        url = f"http://{HOST}:{port}/api/v1/certificates/default-role"
        with pytest.raises(HTTPError, match="401") as refused:
            await in_thread(urlopen, url)
        refused.value.close()
        request = Request(url, headers={"Authorization": f"Bearer {admin}"})
        with await in_thread(urlopen, request) as response:
            assert json.load(response) == {"role": "none", "is_admin": False}

        async with client_of(cluster, "a", operator) as client:
            assert await client.tokens.set_certificate_role("reader")
        async with cluster.client("a") as client:
            assert await client.get("copied") is not None
            with pytest.raises(Forbidden):
                await client.put("k", b"v")


def test_issuing_a_client_certificate_warns_on_standard_error(tmp_path: Path) -> None:
    """The JSON on standard output is unchanged."""
    run("certs", "init", str(tmp_path))
    issued = run("certs", "issue", "ann", "--client", "--dir", str(tmp_path), "--json")
    assert [*issued.json] == ["certificate", "key"]
    assert "makes its holder an admin" in issued.err
    assert run("certs", "issue", "a", "--host", HOST, "--dir", str(tmp_path)).err == ""
