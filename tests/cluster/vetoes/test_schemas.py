"""Topics with a JSON Schema: requests and replies that do not fit are refused at every node."""

from __future__ import annotations

import pytest

from cluster.access import secrets
from cluster.callback_result import await_callback
from cluster.errors import Malformed, Vetoed
from cluster.machine.operations import pack
from tests.cluster.client_cluster import client_of, cluster_of
from tests.cluster.server.test_admission import client_with
from tests.cluster.vetoes.test_gate import rule

pytestmark = pytest.mark.idle_clock

NUMBER = {"type": "object", "properties": {"price": {"type": "number"}}, "required": ["price"]}
FRUIT = {"enum": ["apples", "pears"]}


async def test_requests_and_replies_fit_their_schemas() -> None:
    """A reply that does not is no reply: the first one that does is accepted."""
    async with cluster_of(3) as cluster, client_of(cluster) as client:
        await rule(cluster, name="fruits", topics="prices.*", schema=FRUIT)
        replies = {"topics": "prices.*", "operations": ["respond"], "schema": NUMBER}
        await rule(cluster, name="numbers", **replies, reason="a price is needed")
        with pytest.raises(Vetoed, match='"nuts" is not one of'):
            await client.emit("prices.get", '"nuts"')
        with pytest.raises(Vetoed):
            await client.publish("prices.get", '"nuts"')
        identity = await client.emit("prices.get", '"apples"')
        with pytest.raises(Vetoed) as refused:
            await client.respond(identity, '{"price": "a"}')
        assert refused.value.reason == 'a price is needed: /price: "a" is not of type "number"'
        assert await client.respond(identity, '{"price": 1}') is True
        assert await client.respond(identity, '{"price": 2}') is False
        reply = await client.reply(identity)
        assert reply is not None
        assert reply.payload == b'{"price": 1}'
        other = await client.emit("others", "x")
        assert await client.respond(other, "free") is True


async def test_a_node_that_has_not_heard_of_the_request_judges_its_reply_later() -> None:
    """Once it has caught up. An id that does not exist is none."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        await rule(cluster, name="n", topics="a", operations=["respond"], schema=NUMBER)
        node, gate = cluster.node, cluster.servers[0].gate
        identity = node.machine.revision + 1
        asked: list[object] = []
        node.submit(pack(0, 0, "emit", ["a", None, b"", None, None, None, 9_000]), asked.append)
        assert node.machine.revision < identity, "the reply comes too early"
        reply = pack(0, 0, "respond", [identity, b"5"], "test")
        answer = await await_callback(lambda done: gate.submit(reply, done))
        assert (asked, answer.code) == ([identity], "vetoed")
        assert await client.respond(identity + 100, "5") is False
        effect = ["respond", [identity + 100, b"5"]]
        with pytest.raises(Malformed, match="no such request"):
            await client.request("group.settle", ["g", "m", [], [[1, [effect]]]])


async def test_the_reply_of_a_handler_is_not_judged() -> None:
    """Like all that handlers write."""
    async with cluster_of(1) as cluster:
        await rule(cluster, name="n", topics="a", operations=["respond"], schema=NUMBER)
        token = secrets.make(bytes)
        cluster.servers[0].admission.trust(token, of_hooks=True)
        async with client_with(cluster, token) as client:
            assert await client.respond(await client.emit("a", ""), "5") is True
