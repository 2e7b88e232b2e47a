"""`cluster import etcd`, from a real etcd to a real node."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from tests.harness.etcd.etcdctl import Etcdctl
from tests.harness.etcd.processes import background
from tests.harness.etcd.programs import program
from tests.harness.etcd.stores import open_tremula
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.processes import CLIENT, RealCluster, make_ca, make_certificate
from tremula.limits.keys import KEY_BYTES_MAX

PROGRAMS = ("etcd",)
NOT_UTF8 = "bad\udcff"  # becomes the byte 0xFF in an argument


@asynccontextmanager
async def open_source(folder: Path, *, tls: bool = False) -> AsyncIterator[tuple[str, Etcdctl]]:
    """Start one etcd, without its JSON gateway. With `tls` it requires client certificates."""
    port, peer = free_port_numbers(2)
    url = f"{'https' if tls else 'http'}://{HOST}:{port}"
    command = [program("etcd", "etcd"), "--enable-grpc-gateway=false", "--max-txn-ops=1000"]
    command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
    command += [f"--listen-peer-urls=http://{HOST}:{peer}"]
    options = []
    if tls:
        make_ca(folder)
        make_certificate(folder, "etcd")
        command += ["--cert-file=etcd.crt", "--key-file=etcd.key", "--trusted-ca-file=ca.crt"]
        options = ["--cacert=ca.crt", f"--cert={CLIENT}.crt", f"--key={CLIENT}.key"]
    async with background(command, folder / "etcd.log"):
        etcdctl = Etcdctl([url], folder, *options)
        await etcdctl("endpoint", "health")
        yield url, etcdctl


async def contents(etcdctl: Etcdctl) -> list[tuple[object, ...]]:
    found = (await etcdctl.json("get", "--prefix", ""))["kvs"]
    return [(each["key"], each.get("value"), each.get("lease")) for each in found]


@pytest.mark.slow
async def test_keys_and_leases_are_copied(tmp_path: Path) -> None:
    """Values, leases and the order of a lock's waiters stay, and revisions do not go back."""
    cluster = RealCluster(tmp_path / "nodes", names=("a",))
    async with open_source(tmp_path) as (url, source), open_tremula(cluster) as store:
        target = Etcdctl(store.urls, tmp_path)
        puts = "".join(f"put many/{number} {number}\n" for number in range(600))
        await source("txn", stdin=f"\n{puts}\n\n")
        await source("put", "large", stdin="x" * 1_400_000)
        await source("put", "empty/¿", "")
        first, second, unused = [await source.grant(ttl_s) for ttl_s in (600, 700, 800)]
        for lease in (second, first):
            await source("put", f"backup/{lease}", "", "--lease", lease)
        revision = (await source.json("get", "large"))["header"]["revision"]

        done = await cluster.cli("import", "etcd", "--from", url, "--json")
        assert done.returncode == 0, done.stderr
        totals = json.loads(done.stdout)
        assert (totals["keys"], totals["leases"], totals["source_revision"]) == (604, 3, revision)
        assert await contents(target) == await contents(source)
        assert "granted with TTL(800s)" in await target("lease", "timetolive", unused)
        oldest = "--prefix", "--sort-by=CREATE", "--order=ASCEND", "--limit=1"
        assert await target("get", "backup/", *oldest) == f"backup/{second}"
        assert (await target.json("get", "", *oldest))["kvs"][0]["create_revision"] > revision
        assert "compacted" in await target.error("watch", "large", f"--rev={revision + 1}")

        await target("put", "many/7", "changed")
        refused = await cluster.cli("import", "etcd", "--from", url)
        assert refused.returncode == 1
        assert 'other values: "many/7"' in refused.stderr
        again = await cluster.cli("import", "etcd", "--from", url, "--overwrite", "--json")
        assert json.loads(again.stdout)["written"] == 1
        assert await target("get", "many/7", "--print-value-only") == "7"

        itself = await cluster.cli("import", "etcd", "--from", store.urls[0])
        assert (itself.returncode, "of this cluster" in itself.stderr) == (1, True), itself.stderr


@pytest.mark.full
async def test_a_source_that_cannot_be_copied_is_refused(tmp_path: Path) -> None:
    """Invalid keys and running writers change nothing, but expiring leases are no writers."""
    cluster = RealCluster(tmp_path / "nodes", names=("a",))
    async with open_source(tmp_path) as (url, source), cluster, cluster.client() as client:
        command = "import", "etcd", "--from", url
        for key in ("good", NOT_UTF8, "k" * (KEY_BYTES_MAX + 1)):
            await source("put", key, "1")
        invalid = await cluster.cli(*command)
        assert invalid.returncode == 1
        assert r'key "bad\xff" is not UTF-8' in invalid.stderr
        assert f"has {KEY_BYTES_MAX + 1} bytes" in invalid.stderr

        async def keep_writing() -> None:
            while True:
                await source("put", "busy", "1")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_writing)
            changing = await cluster.cli(*command, "--skip-invalid")
            assert (changing.returncode, await client.get("good")) == (1, None)
            assert "etcd is still changing" in changing.stderr
            rehearsal = await cluster.cli(*command, "--skip-invalid", "--allow-writers")
            assert rehearsal.returncode == 0, rehearsal.stderr
            nursery.cancel_scope.cancel()
        for ttl_s in range(2, 12):
            await source.error("put", f"leased/{ttl_s}", "1", "--lease", await source.grant(ttl_s))
        done = await cluster.cli(*command, "--skip-invalid")
        assert done.returncode == 0, done.stderr
        assert "warning: left out" in done.stderr
        assert await client.get("good") is not None


@pytest.mark.full
async def test_tls_and_passwords(tmp_path: Path) -> None:
    """The source requires a client certificate and a user. Errors do not show the password."""
    cluster, file = RealCluster(tmp_path / "nodes", names=("a",)), tmp_path / "password"
    async with open_source(tmp_path, tls=True) as (url, source), cluster:
        await source("put", "a", "1")
        await source("user", "add", "root:correct horse")
        await source("auth", "enable")
        command = ["import", "etcd", "--from", url]
        for more, exit_code, text in (
            ([], 4, "certificate verify failed"),
            ([f"--from-ca={tmp_path}/ca.crt"], 4, "cannot read"),
            ([f"--from-certificate={tmp_path}/{CLIENT}.crt"], 2, "must be given together"),
            ([f"--from-key-file={tmp_path}/{CLIENT}.key"], 1, "etcdserver: "),
            (["--from-user=root", f"--from-password-file={file}"], 1, "authentication failed"),
        ):
            file.write_text("wrong horse\n")
            done = await cluster.cli(*(command := command + more))
            assert (done.returncode, text in done.stderr) == (exit_code, True), done.stderr
            assert "horse" not in done.stderr
        file.write_text("correct horse\r\n")
        assert "imported 1 key and 0 leases" in (await cluster.cli(*command)).stdout
