"""The map, a key's story and a hook's activity, on simulated nodes."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from cluster.features.handlers.views.graph import Edge, Graph, Tally, Vertex, to_mermaid
from hooks.attempts.activity import INTERVAL_MS, INTERVALS_MAX, Activity, merge_activity
from simulation.testing import Cluster, SimulatedCluster
from tests.cluster.features.handlers.views import shop
from tests.hooks.workers import teams as workers
from tests.hooks.workers.teams import PACK, SHOP, Teams
from tremula import Decline, Rejected, TrioClient, put
from tremula.errors import Forbidden
from tremula.limits.events import MAP_EVENTS_MAX, MAP_OUTPUTS_MAX
from tremula.runtime.api.delivery import Delivery
from tremula.runtime.calls.outcomes import Failed, Outcome, Postponed, Succeeded
from tremula.runtime.runner.protocol import AttemptRequest


def simulated(test: Callable[[TrioClient], Awaitable[None]]) -> Callable[[], None]:
    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await test(client)

    def run() -> None:
        SimulatedCluster(1).run(scenario, hooks=[shop], nodes=1)

    return run


async def edges(client: TrioClient, handler: str | None = None) -> dict[str, int]:
    found = (await client.hooks.map(handler))["edges"]
    return {"{source} {kind} {target}".format(**each): each["count"] for each in found}


async def outline(client: TrioClient, key: str) -> list[str]:
    """Return a line for each entry of a story, oldest first."""

    def handling(each: dict[str, Any]) -> str:
        writes = (write["topic"] or write["key"] for write in each["writes"])
        return " ".join((each["function"] or each["handler"], each["state"], *writes))

    entries = reversed((await client.hooks.story(key))["entries"])
    return [f"{each['kind']}: {', '.join(map(handling, each['handled']))}" for each in entries]


@pytest.mark.slow
@simulated
async def test_the_map_has_declared_inputs_and_recent_outputs(client: TrioClient) -> None:
    """Outputs leave the map with the window."""
    declared = await edges(client)
    await client.call(shop.add, "tea", key="ann")
    await client.publish("unrelated", b"")
    assert (await edges(client))["hook:carts/add timer topic:carts.idle"] == 0
    await trio.sleep(25)
    assert await edges(client) == {
        "topic:carts.add call hook:carts/add": 1,
        "hook:carts/add write keys:carts/": 1,
        "hook:carts/add timer topic:carts.idle": 1,
        "topic:carts.idle timer hook:carts/remind": 1,
        "hook:carts/remind submit queue:mail": 1,
        "keys:carts/ change hook:announce": 1,
        "hook:announce publish topic:news.cart": 1,
        "topic:carts.* event hook:check": 0,
    }
    queue = next(each for each in (await client.hooks.map())["nodes"] if each["name"] == "mail")
    assert (queue["lag"], queue["rate"]) == (1, 0.02)
    assert len(await edges(client, "announce")) == 2
    with pytest.raises(Rejected, match="no handler"):
        await client.hooks.map("nobody")
    for _ in range(MAP_EVENTS_MAX // 1_000):
        await client.publish_batch([("unrelated", None, b"")] * 1_000)
    assert await edges(client) == declared


@pytest.mark.slow
@simulated
async def test_a_story_has_handlers_writes_and_timers(client: TrioClient) -> None:
    """It pages back, and names the hook that wrote an event."""
    await client.call(shop.add, "tea", key="ann")
    with pytest.raises(Decline):
        await client.call(shop.add, "nothing", key="ann")
    (timer,) = (await client.hooks.story("ann"))["timers"]
    assert (timer["handler"], timer["name"]) == ("carts", "idle")
    await trio.sleep(25)
    await client.hooks.disable("carts")
    await trio.sleep(1)
    await client.publish("carts.add", "jam", key="ann")
    assert await outline(client, "ann") == [
        "call: add done carts/ann carts.idle",
        "call: add ended",
        "timer: remind done mail/reminder",
        "event: add pending",
    ]
    newer = await client.hooks.story("ann", limit=2)
    older = await client.hooks.story("ann", limit=2, before=newer["before"])
    assert newer["entries"] + older["entries"] == (await client.hooks.story("ann"))["entries"]
    assert (older["before"], older["timers"]) == (None, [])
    (write,) = (await client.hooks.story("carts/ann"))["entries"]
    explained = await client.hooks.explain(write["revision"])
    assert write["source"] == explained["event"]["source"] == "hook:carts"
    await client.hooks.resync("announce")
    await trio.sleep(5)
    announced = [f"{kind}: announce done news.cart" for kind in ("write", "change")]
    assert await outline(client, "carts/ann") == announced


@pytest.mark.slow
@simulated
async def test_failures_are_shown_until_they_are_erased(client: TrioClient) -> None:
    """An error may quote the payload, and a redrive has a copy of it."""
    revision = await client.publish("carts.other", "poison", key="bad")
    await client.wait_handled("check", revision)
    await client.request("dlq.redrive", ["hook.check", [revision]])
    await trio.sleep(2)
    failed = [f"{kind}: check dead_letter" for kind in ("event", "redelivery")]
    assert await outline(client, "bad") == failed
    assert "cannot sell poison" in repr(await client.hooks.story("bad"))
    history = await client.hooks.history("check")
    assert [each["key"] for each in history["attempts"]] == ["bad", "bad"]
    assert sum(each["failures"] for each in history["activity"]) == 2
    await client.request("erasure.start", [None, revision])
    await trio.sleep(5)
    story = await client.hooks.story("bad")
    assert [each["text"] for each in story["entries"]] == ["[erased]"] * 2
    assert "poison" not in repr((story, await client.hooks.history("check")))


@workers.simulated(hooks=[shop])
async def test_views_show_only_what_the_grants_cover(teams: Teams) -> None:
    """Not even the cursor reveals a hidden event."""

    async def pack(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Succeeded((put("shop/packed", b"1"),))

    token = await teams.token("shop", *SHOP)
    await teams.order()  # before the hook exists
    await teams.start(token, PACK, handle=pack)
    await teams.outcome(await teams.order())
    for item in ("tea", "jam"):
        await teams.admin.call(shop.add, item, key="k")
    team = await teams.connect(token)
    assert await outline(team, "k") == ["event: ", "event: shop.pack done shop/packed"]
    assert "hook:shop.pack write keys:shop/" in await edges(team)
    assert "carts" not in repr((await team.hooks.map(), await team.hooks.story("k")))
    observer = await teams.connect(await teams.token("observer", "observe"))
    assert "shop/" not in repr(await observer.hooks.map())
    empty: dict[str, Any] = {"key": "k", "entries": [], "before": None, "timers": []}
    empty |= {"jobs": [], "jobs_before": None}
    other = await teams.connect(await teams.token("other", "observe", "topics.read:other"))
    assert await other.hooks.story("k", limit=1) == empty
    clerk = await teams.connect(await teams.token("clerk", "observe", "topics.read:carts.add"))
    assert await outline(clerk, "k") == ["call: add ended"] * 2
    reader = await teams.connect(await teams.token("reader", "keys.read:carts/"))
    assert await outline(reader, "carts/k") == ["write: "] * 2
    assert "hook:" not in repr(await reader.hooks.story("carts/k"))
    with pytest.raises(Forbidden):
        await reader.hooks.map()
    with pytest.raises(Forbidden):
        await reader.hooks.story("k")


@pytest.mark.slow
@workers.simulated()
async def test_the_map_shows_failures_without_dead_letters(teams: Teams) -> None:
    """A call fails, an event never ends, and the worker leaves."""

    async def pack(request: AttemptRequest, delivery: Delivery) -> Outcome:
        return Failed("no boxes", final=True) if delivery.is_call else Postponed(10_000)

    async def problems() -> str:
        return "".join(each["problem"] or "" for each in (await teams.admin.hooks.map())["nodes"])

    worker = await teams.start(await teams.token("shop", *SHOP), PACK, handle=pack)
    assert await problems() == ""
    with pytest.raises(Rejected, match="no boxes"):
        await teams.admin.call("shop.pack", topic="shop.orders")
    await teams.order()
    assert await problems() == "1 recent failure without a dead letter"
    await trio.sleep(61)
    assert (await problems()).startswith("its oldest event has waited for")
    await teams.drain(worker)
    assert await problems() == "no worker runs it"


def test_a_hook_with_many_outputs_shows_the_busiest() -> None:
    """Names cannot break out of their Mermaid labels."""
    graph = Graph()
    hook = Vertex("hook", "h")
    graph.declare(Edge(Vertex("topic", "a.>"), hook, "event"))
    for count in range(1, 21):
        graph.edges[Edge(hook, Vertex("keys", f'"]\n{count}'), "write")] = Tally(count)
    vertices, shown, omitted = graph.select(None)
    assert omitted == 20 - MAP_OUTPUTS_MAX
    assert '[("#34;#93;#10;20")]' in to_mermaid(vertices, shown)


@pytest.mark.parametrize(
    ("name", "label"),
    [
        ("__meta__/", "#95;#95;meta_#95;/"),
        ("a._b_.c", "a.#95;b_.c"),
        ("WWW.example.com/", "WWW#46;example.com/"),
        ("---", "#45;--"),
        ("1. a", "1#46; a"),
        (" a ", "#32;a#32;"),
        ("direction LR", "direction#32;LR"),
        ("shop.send_mail/eu-1 a", "shop.send_mail/eu-1 a"),
    ],
)
def test_mermaid_reads_a_name_as_text(name: str, label: str) -> None:
    """Ordinary names stay readable in the source."""
    assert to_mermaid([Vertex("keys", name)], []).endswith(f'[("{label}")]')


def test_activity_is_bounded_and_adds_up() -> None:
    """A conflict is not a failure."""
    activity = Activity()
    for number in range(201):
        activity.count(number * INTERVAL_MS, 7)
    activity.count_conflict()
    assert len(activity.recent(0)) == INTERVALS_MAX
    node = {"activity": activity.recent((199 + INTERVALS_MAX) * INTERVAL_MS)}
    (total,) = merge_activity([node, node])["activity"]
    assert total == {
        "start_ms": 200 * INTERVAL_MS, "attempts": 2, "failures": 0, "conflicts": 2,
        "duration_ms_total": 14, "duration_ms_max": 7,
    }  # fmt: skip
