"""TLS, client certificates and tokens on the etcd port, with a node in its own process."""

import shutil
import ssl
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio

from cluster.core.security.certs import create_ca
from cluster.gateway.etcd import messages as pb
from tests.cluster.gateway.etcd.grpc_client import GrpcClient
from tests.cluster.gateway.etcd.tls_port import (
    OK,
    certificate,
    context,
    eventually,
    put,
    tls_node,
    watch,
)
from tests.harness.etcd.ports import HOST, JsonClient
from tests.harness.processes import make_certificate
from tremula.client import ClientOptions, open_trio_client
from tremula.errors import Unauthorized
from tremula.net.identity import key_id_of
from tremula.net.tls import client_context

pytestmark = pytest.mark.slow

DENIED = 7, "etcdserver: permission denied"
NO_USER = 3, "etcdserver: user name is empty"
INVALID_TOKEN = 16, "etcdserver: invalid auth token"
WRONG_PASSWORD = 3, "etcdserver: authentication failed, invalid user ID or password"


def key_id(file: Path) -> str:
    return key_id_of(ssl.PEM_cert_to_DER_cert(file.read_text()))


async def curl(port: int, ca: Path, crt: Path, key: Path, request: str) -> str:
    """Read a range with the protocol that curl negotiates, and append that and the status."""
    command = ["curl", "-sS", "--noproxy", "*", "-w", " HTTP/%{http_version} %{http_code}"]
    command += ["--cacert", str(ca), "--cert", str(crt), "--key", str(key)]
    command += ["-d", request, f"https://{HOST}:{port}/v3/kv/range"]
    return (await trio.run_process(command, capture_stdout=True)).stdout.decode()


async def test_certificates_and_tokens_get_their_own_grants(tmp_path: Path) -> None:
    """Revoking either takes effect on open connections, and the port's own rights never apply."""
    async with tls_node(tmp_path) as (cluster, port, ca), cluster.client() as admin:
        files = certificate(ca.parent, "app")
        with GrpcClient(port, context(ca)) as bare, GrpcClient(port, context(ca, *files)) as app:
            assert put(bare) == NO_USER  # although the cluster has no tokens yet
            assert bare.call("Cluster/MemberList", pb.MemberListRequest()).members
            grants = ["keys.write:app/", "keys.read:app/"]
            await admin.tokens.create("app", grants=grants, is_certificate=True)
            token = (await admin.tokens.create("other", ["keys.write:other/"]))["token"]
            assert (put(app), put(app, b"other/k")) == (OK, DENIED)
            assert (put(app, token=token), put(app, b"other/k", token=token)) == (DENIED, OK)
            reads = app.read_together([b"app/k", b"other/k", b"app/k"])
            assert [*map(app.status, reads)] == [OK, DENIED, OK]
            json = JsonClient(port, context(ca, *files, protocol="http/1.1"))
            assert json("kv/range", key="YXBwL2s=")["count"] == "1"
            assert json("kv/range", key="YQ==")["code"] == DENIED[0]
            found = await curl(port, ca, *files, '{"key":"YXBwL2s="}')
            assert found.endswith('"count":"1"} HTTP/2 200')
            assert (await curl(port, ca, *files, '{"key":"YQ=="}')).endswith("HTTP/2 403")

            (member,) = app.call("Cluster/MemberList", pb.MemberListRequest()).members
            for method, request in {
                "Alarm": pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE"),
                "Hash": b"",
                "HashKV": b"",
                "Defragment": b"",
                "MoveLeader": pb.MoveLeaderRequest(targetID=member.ID),
            }.items():
                assert app.error(f"Maintenance/{method}", request) == DENIED, method
            assert app.error("Maintenance/Alarm", b"") == OK

            login = pb.AuthenticateRequest(name="anything", password=token)
            issued = bare.call("Auth/Authenticate", login, token="stale").token
            assert put(bare, b"other/k", authorization=issued) == OK
            assert put(bare, token="wrong") == INVALID_TOKEN
            for client in (bare, app):
                login = pb.AuthenticateRequest(name="other", password="wrong")
                assert client.error("Auth/Authenticate", login) == WRONG_PASSWORD

            stream = watch(app)
            await admin.tokens.revoke_certificate("app", key_id(files[0]))
            assert app.status(stream) == DENIED == put(app)
            # A read, because a write that meets the closing connection has an unknown outcome.
            read = pb.RangeRequest(key=b"other/k")
            assert app.error("KV/Range", read, token=token) == INVALID_TOKEN
            await admin.tokens.revoke("other")
            assert bare.error("KV/Range", read, token=token) == INVALID_TOKEN

        # Only a node may vouch for a certificate.
        options = ClientOptions(for_others=True, caller_certificate=("tests", ""))
        tls = client_context(ca, *certificate(ca.parent, "impostor"))
        with pytest.raises(Unauthorized):
            async with open_trio_client(
                [cluster.endpoint("a")], tls=tls, options=options
            ) as impostor:
                await impostor.request("whoami")


async def test_changed_files_are_reloaded(tmp_path: Path) -> None:
    """A new certificate keeps streams open. Removing a CA disconnects its clients."""
    authorities = tmp_path / "old", tmp_path / "new"
    for each in authorities:
        create_ca(each, each.name, datetime.now(UTC))
    old, new = (certificate(each, "app") for each in authorities)
    bundle = shutil.copy(authorities[0] / "ca.crt", tmp_path / "clients.crt")
    async with tls_node(tmp_path / "node", f'client_ca = "{bundle}"') as (_, port, ca):

        def served() -> bytes:
            with GrpcClient(port, context(ca)) as client:
                return client.socket.getpeercert(True)

        with pytest.raises(OSError, match=r"."):
            GrpcClient(port, context(ca, *new))
        with GrpcClient(port, context(ca, *old)) as client:
            stream, before = watch(client), served()
            for suffix in ("crt", "key"):
                (ca.parent / f"a.{suffix}").unlink()
            make_certificate(ca.parent, "a")
            await eventually(lambda: served() != before)
            assert put(client) == OK
            assert client.receive(stream, pb.WatchResponse).events
            shutil.copy(authorities[1] / "ca.crt", bundle)
            with pytest.raises(ConnectionError):
                client.status(stream)
        with GrpcClient(port, context(ca, *new)) as client:
            assert put(client) == OK
