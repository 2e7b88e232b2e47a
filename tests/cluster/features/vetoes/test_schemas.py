"""Tests that every node refuses requests and replies that violate a topic's JSON Schema."""

import pytest

from cluster.core.machine.access import secrets
from cluster.core.machine.operations import pack
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.features.vetoes.rules import rule
from tests.cluster.tokens import client_with
from tremula.errors import Malformed, Vetoed
from tremula.runtime.tasks.callback_result import await_callback

pytestmark = pytest.mark.idle_clock

NUMBER = {"type": "object", "properties": {"price": {"type": "number"}}, "required": ["price"]}
FRUIT = {"enum": ["apples", "pears"]}


async def test_requests_and_replies_fit_their_schemas() -> None:
    """An invalid reply does not count, so the first valid one is accepted."""
    async with cluster_of(3) as cluster, client_of(cluster) as client:
        await rule(cluster, name="fruits", topics="prices.*", schema=FRUIT)
        replies = {"topics": "prices.*", "operations": ["respond"], "schema": NUMBER}
        await rule(cluster, name="numbers", **replies, reason="a price is needed")
        with pytest.raises(Vetoed, match='"nuts" is not one of'):
            await client.emit("prices.get", '"nuts"')
        with pytest.raises(Vetoed):
            await client.publish("prices.get", '"nuts"')
        request_id = await client.emit("prices.get", '"apples"')
        with pytest.raises(Vetoed) as refused:
            await client.respond(request_id, '{"price": "a"}')
        assert refused.value.reason == 'a price is needed: /price: "a" is not of type "number"'
        assert await client.respond(request_id, '{"price": 1}') is True
        assert await client.respond(request_id, '{"price": 2}') is False
        reply = await client.reply(request_id)
        assert reply is not None
        assert reply.payload == b'{"price": 1}'
        other = await client.emit("others", "x")
        assert await client.respond(other, "free") is True


async def test_a_lagging_node_validates_a_reply_after_catching_up() -> None:
    """The node validates the reply once it has caught up.

    A reply to an unknown id is not accepted.
    """
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="n", topics="a", operations=["respond"], schema=NUMBER)
        node, gate = cluster.node, cluster.servers[0].gate
        request_id = node.machine.revision + 1
        emitted: list[object] = []
        node.submit(pack(0, 0, "emit", ["a", None, b"", None, None, None, 9_000]), emitted.append)
        assert node.machine.revision < request_id, "the reply comes too early"
        reply = pack(0, 0, "respond", [request_id, b"5"], "test")
        result = await await_callback(lambda done: gate.submit(reply, done))
        assert (emitted, result.code) == ([request_id], "vetoed")
        assert await client.respond(request_id + 100, "5") is False
        effect = ["respond", [request_id + 100, b"5"]]
        with pytest.raises(Malformed, match="no such request"):
            await client.request("group.settle", ["g", "m", [], [[1, [effect]]]])


async def test_the_reply_of_a_handler_is_not_validated() -> None:
    """Replies from handlers are exempt, like all their writes."""
    async with cluster_of(1) as cluster:
        await rule(cluster, name="n", topics="a", operations=["respond"], schema=NUMBER)
        token = secrets.generate_token(bytes)
        cluster.servers[0].admission.trust(token, of_hooks=True)
        async with client_with(cluster, token) as client:
            assert await client.respond(await client.emit("a", ""), "5") is True
