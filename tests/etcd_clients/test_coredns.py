"""CoreDNS's etcd plugin on three nodes, with the leader killed in the middle."""

import json
from pathlib import Path

import pytest

from tests.harness.etcd.etcdctl import Etcdctl
from tests.harness.etcd.processes import background, run
from tests.harness.etcd.programs import program
from tests.harness.etcd.stores import Store
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import until

PROGRAMS = ("etcd", "coredns", "dnspython")
QUERY = """
import sys, dns.message, dns.query
query = dns.message.make_query("web.shop.test", "A")
for records in dns.query.tcp(query, sys.argv[1], port=int(sys.argv[2]), timeout=30).answer:
    print(*sorted(f"{record}/{records.ttl}" for record in records))
"""


@pytest.mark.full
async def test_coredns(store: Store, tmp_path: Path) -> None:
    """Records follow their keys, and a lease's id does not shorten their TTL."""
    etcdctl, (port,) = Etcdctl(store.urls, tmp_path), free_port_numbers(1)
    plugin = f"etcd {{\nendpoint {' '.join(store.urls)}\n}}"
    (tmp_path / "Corefile").write_text(f"shop.test:{port} {{\nbind {HOST}\nerrors\n{plugin}\n}}\n")

    async def register(number: int, *options: str) -> None:
        record = json.dumps({"host": f"192.0.2.{number}", "ttl": 60})
        await etcdctl("put", f"/skydns/test/shop/web/{number}", record, *options)

    async def resolve() -> list[str]:
        command = [program("dnspython", "python"), "-c", QUERY, HOST, str(port)]
        return (await run(command, tmp_path, check=False)).stdout.split()

    await register(1)
    async with background([program("coredns", "coredns")], tmp_path / "coredns.log"):
        assert await until(resolve) == ["192.0.2.1/60"]
        await store.kill_leader()
        await register(2, "--lease", lease := await etcdctl.grant(600))
        assert await until(resolve) == ["192.0.2.1/60", "192.0.2.2/60"]
        await etcdctl("lease", "revoke", lease)
        assert await until(resolve) == ["192.0.2.1/60"]
