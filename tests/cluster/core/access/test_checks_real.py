"""Veto rules and grants hold against races and reused names, on real nodes."""

from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import pytest
import trio

from tests.cluster.features.webhooks.deliveries import OPENED, arrived
from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import running_receiver
from tests.harness.waiting import until
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.errors import Forbidden, Rejected, Vetoed

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
GRANTS = ["keys.write:own/", "leases.use"]


def with_token(
    cluster: RealCluster, token: str, label: str
) -> AbstractAsyncContextManager[TrioClient]:
    options = ClientOptions(token=token, timeout="20s")
    return open_trio_client([cluster.endpoint(label)], tls=cluster.context(), options=options)


async def race(writer: TrioClient, revoker: TrioClient, key: str) -> bool:
    """Attach a key to a lease while that is revoked. Return whether it was written and lost."""
    lease, revisions = await revoker.request("lease.grant", [HOUR_MS]), []

    async def put() -> None:
        with suppress(Rejected):
            revisions.append(await writer.request("put", [key, b"", None, None, lease]))

    async def revoke() -> None:
        with suppress(Vetoed, Forbidden):
            await revoker.request("lease.revoke", [lease])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(put)
        nursery.start_soon(revoke)
    return bool(revisions) and await writer.get(key) is None


async def test_a_revocation_deletes_only_what_was_checked(tmp_path: Path) -> None:
    """Neither a key that a rule keeps, nor one outside its grants, nor a former token's lease."""
    async with RealCluster(tmp_path) as cluster:
        async with cluster.client("a") as first:
            token = (await first.tokens.create("root", ["admin"]))["token"]
        async with with_token(cluster, token, "a") as admin:
            await admin.vetoes.set("keep", "false", keys="keep/", operations=["delete"])
            assert [n for n in range(30) if await race(admin, admin, f"keep/{n}")] == []
            token = (await admin.tokens.create("app", GRANTS))["token"]
            for label in "ab":
                async with with_token(cluster, token, label) as app:
                    assert [n for n in range(20) if await race(admin, app, f"{label}/{n}")] == []
                    lease = await app.request("lease.grant", [HOUR_MS])
            await admin.tokens.revoke("app")
            token = (await admin.tokens.create("app", GRANTS))["token"]
            async with with_token(cluster, token, "c") as app:
                with pytest.raises(Forbidden):
                    await app.request("lease.revoke", [lease])
            assert await admin.request("lease.revoke", [lease]) == 0


async def test_a_file_handler_takes_no_name_of_a_webhook_or_an_owner(tmp_path: Path) -> None:
    """The node reports both. A handler whose name only starts like an id keeps running."""
    (folder := tmp_path / "handlers").mkdir()
    settings = f'[hooks]\ndirectory = "{folder}"\n{OPENED}'
    with running_receiver() as receiver:
        async with (
            RealCluster(tmp_path, "a", settings=settings) as cluster,
            cluster.client() as client,
        ):

            async def is_loaded() -> bool:
                is_reported = str(await client.hooks.settings()).count("rename the handler") == 2
                return is_reported and len(await client.hooks.list()) == 2

            await client.webhooks.create(receiver.url, "shop.>", name="s")
            table = '[[handlers]]\nname = "{}"\ntype = "webhook"\npattern = "pay.>"\nurl = "{}"\n'
            names = ("ep_s", "ep_acme--s", "ep_free")
            (folder / "s.toml").write_text("".join(table.format(n, receiver.url) for n in names))
            await until(is_loaded, "the node has reloaded its files")
            await client.publish("shop.paid", b"1")
            await arrived(receiver, 1)
            patterns = {row["handler"]: row["pattern"] for row in await client.hooks.list()}
            assert patterns == {"ep_s": "shop.>", "ep_free": "pay.>"}


@pytest.mark.parametrize("by_key", [True, False])
async def test_erasure_reaches_the_question_of_a_rule(tmp_path: Path, by_key: bool) -> None:
    """A rule with `ask` publishes the value, even if nobody answers."""
    async with RealCluster(tmp_path, "a") as cluster, cluster.client() as client:
        rule = {"name": "r", "operations": ["put"], "ask": "checks", "on_failure": "allow"}
        await client.request("veto.set", [{**rule, "timeout": "500ms"}])
        await client.put("other", b"stays")
        revision = await client.put("k\n", b"s3cr3t")
        await client.delete("k\n")

        async def copies() -> list[int]:
            log = repr(await client.request("events.read", [1]))
            return [log.count(value) for value in ("s3cr3t", "stays")]

        async def has_questions() -> bool:
            return await copies() == [2, 2]

        await until(has_questions, "the questions are in the log")
        erasure = await client.request("erasure.start", ["k\n"] if by_key else [None, revision])
        assert (await client.erasures.wait(erasure))["state"] == "done"
        assert await copies() == [0, 2]
