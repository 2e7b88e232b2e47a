"""Costly rules on real nodes: the verdict is correct, and other clients are served meanwhile."""

import json
from pathlib import Path
from random import Random

import pytest
import trio

from tests.harness.processes import RealCluster
from tremula.client import TrioClient
from tremula.effects import put
from tremula.errors import Malformed, Vetoed

MAIL = r'json.mail.matches("^\\w+@\\w+\\.\\w+$") && json.name.matches("^\\w+ \\w+$")'


@pytest.mark.slow
async def test_costly_rules_stall_no_node(tmp_path: Path) -> None:
    """The node that evaluates a slow batch completes other writes before it."""
    async with RealCluster(tmp_path) as cluster:
        leader = await cluster.leader()
        async with cluster.client(leader) as client, cluster.client(leader) as other:

            async def set_rule(name: str, **keys: object) -> None:
                await client.request("veto.set", [{"name": name, "keys": f"{name}/", **keys}])

            await set_rule("mail", require=MAIL)
            people = [put(f"mail/{n}", '{"mail": "a@b.c", "name": "é b"}') for n in range(999)]
            with pytest.raises(Vetoed):
                await client.batch([*people, put("mail/x", '{"mail": "a@b.c", "name": "b"}')])
            await client.batch(people)

            with pytest.raises(Malformed, match="look-around"):
                await set_rule("slow", schema={"pattern": r"\p{L}{255}(?=a)"})
            await set_rule("slow", schema={"pattern": "a[ab]{200}c"})
            random, served = Random(1), 0
            texts = ["".join(random.choices("ab", k=60_000)) + "a" * 201 + "c" for _ in range(8)]

            async def write_meanwhile() -> None:
                nonlocal served
                while True:
                    await other.put("free", b"")
                    served += 1

            async with trio.open_nursery() as nursery:
                nursery.start_soon(write_meanwhile)
                await client.batch([put(f"slow/{n}", json.dumps(t)) for n, t in enumerate(texts)])
                nursery.cancel_scope.cancel()
            assert served > len(texts)
            with pytest.raises(Vetoed, match="does not match"):
                await client.put("slow/x", json.dumps(texts[0][:-1]))
            assert await client.count(prefix="slow/") == len(texts)
            await refuse_hostile_rules(client)


async def refuse_hostile_rules(client: TrioClient) -> None:
    """Check that oversized or costly rule tables get an error that names the cause."""
    hostile: list[tuple[dict[str, object], str]] = [
        ({"require": "(" * 1_000_000}, "bytes; at most"),
        ({"schema": {"enum": list(range(10_000))}}, "bytes"),
        ({f"key{number}": 0 for number in range(1_000)}, "at most .* keys"),
        ({"require": "true", "operations": [["put"]]}, "operations"),
        ({"schema": {"pattern": r"\p{L}{9999}"}}, "use maxLength"),
    ]
    for keys, cause in hostile:
        with pytest.raises(Malformed, match=cause):
            await client.request("veto.set", [{"name": "hostile", "keys": "k", **keys}])
    assert len(await client.request("veto.list")) == 2
