"""Two real clusters that forward to each other, while nodes on both sides are killed."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from cluster.core.access.operator_token import read_token
from tests.cluster.features.backup.commands import back_up, restore
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import ClientOptions, Entry, TrioClient, open_trio_client

EVENTS = 600
HANDLER = """
[[hooks.handlers]]
name = "to-{there}"
type = "forward"
pattern = "orders.>"
start = "earliest"
target_cluster = "{target}"
"""


@pytest.mark.slow
@pytest.mark.costly
async def test_two_clusters_have_each_event_once(tmp_path: Path) -> None:
    """Despite a leader kill on each side, no event is lost, duplicated or forwarded in a loop."""
    east = RealCluster(tmp_path / "east")
    west = RealCluster(tmp_path / "west")
    for here, there, name in ((east, west, "west"), (west, east, "east")):
        target = ",".join(str(there.endpoint(label)) for label in there.nodes)
        for node in here.nodes.values():
            node.settings = HANDLER.format(there=name, target=target)
    async with east, west, east.client() as in_east, west.client() as in_west:
        for number in range(EVENTS):
            client = in_east if number % 2 else in_west
            await client.publish("orders.created", str(number), key=f"k{number % 7}")
            if number in (EVENTS // 3, EVENTS // 2):
                side = east if number == EVENTS // 3 else west
                leader = await side.leader()
                await side.kill(leader)
                await side.start(leader)
        wanted = Counter({str(number): 1 for number in range(EVENTS)})
        for client in (in_east, in_west):

            async def ask(client: TrioClient = client) -> bool:
                return len(await payloads(client)) >= EVENTS

            await until(ask, "all events on both sides")
            assert Counter(await payloads(client)) == wanted


@pytest.mark.slow
async def test_three_clusters_that_all_forward_to_each_other(tmp_path: Path) -> None:
    """An event reaches each cluster by two routes and is stored once."""
    sites = {name: RealCluster(tmp_path / name, [name]) for name in ("east", "west", "south")}
    for name, site in sites.items():
        site.nodes[name].settings = "".join(
            HANDLER.format(there=there, target=other.endpoint(there))
            for there, other in sites.items()
            if there != name
        )
    async with AsyncExitStack() as stack:
        clients = []
        for site in sites.values():
            await stack.enter_async_context(site)
            clients.append(await stack.enter_async_context(site.client()))
        for number in range(60):
            await clients[number % 3].publish("orders.created", str(number))

        async def are_there() -> bool:
            return all([len(await payloads(client)) >= 60 for client in clients])

        async def is_idle() -> bool:
            return not [1 for one in clients for each in await one.hooks.list() if each["lag"]]

        await until(are_there, "all events everywhere")
        for _ in clients:  # the last copies may still be in flight
            await until(is_idle, "nothing is in flight")
        for client in clients:
            assert sorted(map(int, await payloads(client))) == list(range(60))
        await sites["east"].until_logged("east", "give each change one route")


@pytest.mark.slow
async def test_the_documented_grants_are_enough_for_forwarding(tmp_path: Path) -> None:
    """The token needs only to publish, and to access the keys that store the handler's position."""
    target = RealCluster(tmp_path / "target", ["a"])
    source = RealCluster(tmp_path / "source", ["b"])
    token = tmp_path / "token"
    source.nodes["b"].settings = (
        HANDLER.format(there="target", target=target.endpoint("a"))
        + f'target_topic = "shop.>"\ntarget_token_file = "{token}"\n'
        + MIRROR.format(name="mirror", target=target.endpoint("a")).replace(
            "\n\n[[hooks.capture]]", f'\ntarget_token_file = "{token}"\n\n[[hooks.capture]]'
        )
    )
    async with target, target.client() as operator:
        positions = "tremula/forwarded/"
        grants = ["topics.publish:shop.>"]
        grants += [
            f"keys.{verb}:{prefix}" for verb in ("read", "write") for prefix in (positions, "shop/")
        ]
        async with source, source.client() as client:
            made = await operator.tokens.create("shop", grants)
            token.write_text(made["token"])
            await client.publish("orders.created", "1")
            await client.put("shop/a", "1")
            seen = ClientOptions(token=read_token(target.nodes["a"].data_dir))
            async with open_trio_client([target.endpoint("a")], options=seen) as owner:

                async def arrived() -> bool:
                    page = await owner.read_events(1, pattern="shop.>")
                    return [event.topic for event in page.events] == ["shop.orders.created"]

                await until(arrived, "the event with its new topic")
                await same(client, owner, 1)


MIRROR = """
[[hooks.handlers]]
name = "{name}"
type = "forward"
keys = "shop/"
target_cluster = "{target}"

[[hooks.capture]]
prefix = "shop/secret/"
mode = "hash"
"""


@pytest.mark.slow
@pytest.mark.costly
async def test_keys_are_mirrored_both_ways(tmp_path: Path) -> None:
    """Existing keys and later writes on either side are mirrored while a node is killed.

    Each write arrives once, keeps its remaining TTL, and is not mirrored back.
    """
    east = RealCluster(tmp_path / "east")
    west = RealCluster(tmp_path / "west", ["w"])
    target = ",".join(str(east.endpoint(label)) for label in east.nodes)
    west.nodes["w"].settings = MIRROR.format(name="to-east", target=target)
    async with east, east.client() as in_east:
        for number in range(1_100):  # more than one page
            await in_east.put(f"shop/old/{number}", str(number))
        await in_east.put("other", "stays")
        async with west, west.client() as in_west:
            for node in east.nodes.values():
                node.settings = MIRROR.format(name="to-west", target=west.endpoint("w"))
            for label in east.nodes:
                await east.stop(label)
                await east.start(label)
            await same(in_east, in_west, 1_100)
            for number in range(300):
                here, there = (in_east, "east") if number % 2 else (in_west, "west")
                await here.put(f"shop/{there}/{number % 20}", str(number))
                if number == 150:
                    leader = await east.leader()
                    await east.kill(leader)
                    await east.start(leader)
            await in_east.put("shop/lease", "soon over", ttl="1h")
            await in_east.put("shop/secret/key", "not in the log")
            await in_west.delete("shop/old/7")
            await same(in_east, in_west, 1_100 + 20 + 2 - 1)
            there = await in_west.get("shop/lease")
            here = await in_east.get("shop/lease")
            assert here is not None
            assert there is not None
            assert here.expires_ms is not None
            assert there.expires_ms is not None
            assert abs(here.expires_ms - there.expires_ms) < 5_000
            assert await in_west.get("other") is None
            for client in (in_east, in_west):
                entry = await client.get("shop/east/1")
                assert entry is not None
                assert entry.version == 15, "each write arrives once"


@pytest.mark.slow
async def test_failover_and_failback_between_sites(tmp_path: Path) -> None:
    """Follow docs/guides/forwarding.md: late writes of the lost site overwrite nothing, and that
    site later receives what was written in the meantime."""
    east = RealCluster(tmp_path / "east", ["e"])
    west = RealCluster(tmp_path / "west", ["w"])
    for node, there in (
        (east.nodes["e"], west.endpoint("w")),
        (west.nodes["w"], east.endpoint("e")),
    ):
        name = "to-west" if node.label == "e" else "to-east"
        node.settings = MIRROR.format(name=name, target=there)
    async with east, west, east.client() as in_east, west.client() as in_west:
        await in_east.put("shop/a", "1")
        await in_east.put("shop/b", "1")
        await same(in_east, in_west, 2)
        (position_key,) = [
            entry.key
            for entry in (await in_west.range(prefix="tremula/forwarded/")).entries
            if entry.key.endswith("/to-west")
        ]
        await in_west.put(position_key, "closed")
        await in_east.put("shop/a", "late")
        await in_east.put("shop/c", "late")
        await east.until_logged("e", "the other cluster takes no more")
        await east.kill("e")
        await in_west.put("shop/a", "2")
        await in_west.delete("shop/b")
        await east.start("e")
        assert (await east.cli("hook", "disable", "to-west")).returncode == 0
        assert (await east.cli("kv", "delete", "--prefix", "shop/", "--yes")).returncode == 0
        trigger = ("hook", "trigger", "hooks.kv.write_committed", "--key", "shop/")
        assert (await west.cli(*trigger)).returncode == 0
        await same(in_east, in_west, 1)
        await in_west.delete(position_key)
        assert (await east.cli("hook", "enable", "to-west")).returncode == 0
        await in_east.put("shop/d", "3")
        await same(in_east, in_west, 2)
        entry = await in_east.get("shop/a")
        assert entry is not None
        assert entry.value == b"2"


async def same(one: TrioClient, other: TrioClient, number: int) -> None:
    """Wait until both clusters have the same `number` keys under the prefix."""

    async def ask() -> bool:
        found = [
            {entry.key: entry.value async for entry in entries(client)} for client in (one, other)
        ]
        return found[0] == found[1] and len(found[0]) == number

    await until(ask, f"both have the same {number} keys")


async def entries(client: TrioClient) -> AsyncIterator[Entry]:
    """Yield all entries under the prefix."""
    after, more = None, True
    while more:
        page = await client.range(prefix="shop/", after=after)
        for entry in page.entries:
            after = entry.key
            yield entry
        more = page.more


async def payloads(client: TrioClient) -> list[str]:
    """Return the payloads of all orders, in log order."""
    found, after = [], 1
    while True:
        page = await client.read_events(after, pattern="orders.>")
        found += [event.payload.decode() for event in page.events]
        if page.next_revision > page.newest_revision:
            return found
        after = page.next_revision


@pytest.mark.slow
async def test_a_trigger_during_an_interrupted_copy_compares_all_keys(tmp_path: Path) -> None:
    """Resuming the copy is not enough: a key before its position may differ by now."""
    target, source = RealCluster(tmp_path / "target", "a"), RealCluster(tmp_path / "source", "b")
    source.nodes["b"].settings = MIRROR.format(name="mirror", target=target.endpoint("a"))
    async with target, source, target.client() as there, source.client() as here:
        await here.put("shop/a", "1")
        await same(here, there, 1)
        (position,) = (await there.range(prefix="tremula/forwarded/")).entries
        await there.put("shop/a", "changed in the target")
        await there.put(position.key, b"%s shop/m" % (position.value or b"").split()[0])
        await source.cli("hook", "trigger", "hooks.kv.write_committed", "--key", "shop/")
        await same(here, there, 1)


@pytest.mark.slow
async def test_a_restored_target_gets_what_it_has_lost(tmp_path: Path) -> None:
    """Events, writes and deletes arrive again, once and in order. A backup without a position
    does not say where to start, which is reported."""
    target, source = RealCluster(tmp_path / "target", "a"), RealCluster(tmp_path / "source", "b")
    source.nodes["b"].settings = HANDLER.format(there="target", target=target.endpoint("a"))
    source.nodes["b"].settings += MIRROR.format(name="mirror", target=target.endpoint("a"))
    async with target, source, target.client() as there, source.client() as here:

        async def send(name: str, keys: int) -> None:
            async def has_arrived() -> bool:
                return name in await payloads(there)

            await here.publish("orders.created", name)
            await here.put(f"shop/{name}", "1")
            await until(has_arrived, name)
            await same(here, there, keys)

        await here.hooks.set_publish_topics(["hooks.job.*"])  # which a mirror ignores
        await back_up(target, tmp_path / "empty")
        await send("kept", keys=1)
        await back_up(target, tmp_path / "backup")
        await here.delete("shop/kept")
        await send("lost", keys=1)
        await restore(target, tmp_path / "backup")
        await send("new", keys=2)
        assert await payloads(there) == ["kept", "lost", "new"]
        await restore(target, tmp_path / "empty")
        await send("last", keys=3)
        await source.until_logged("b", "has lost anything forwarded")


@pytest.mark.slow
async def test_concurrent_writes_to_a_mirrored_key_are_reported(tmp_path: Path) -> None:
    """West's change arrives while east's waits, so the sites swap their values."""
    east, west = RealCluster(tmp_path / "east", "e"), RealCluster(tmp_path / "west", "w")
    east.nodes["e"].settings = MIRROR.format(name="to-west", target=west.endpoint("w"))
    west.nodes["w"].settings = MIRROR.format(name="to-east", target=east.endpoint("e"))
    async with east, west, east.client() as in_east, west.client() as in_west:
        for count, client in enumerate((in_east, in_west), 1):
            await client.put(f"shop/{count}", "1")
            await same(in_east, in_west, count)
        await in_east.group("hook.to-west").pause()
        await in_east.put("shop/both", "east")
        await in_west.put("shop/both", "west")
        await same(in_east, in_west, 3)
        await in_east.group("hook.to-west").resume()
        await east.until_logged("e", "changed a key concurrently")
        assert "shop/both" in east.nodes["e"].log()
        await in_east.put("shop/both", "agreed")
        await same(in_east, in_west, 3)
