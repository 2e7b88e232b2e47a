"""Webhooks stored in a real cluster, with test receivers on loopback."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
import trio
from standardwebhooks import Webhook, WebhookAsymmetric, WebhookVerificationError

from hooks.webhooks.signing import CHALLENGE, RESPONSE
from tests.cluster.features.webhooks.deliveries import OPENED, arrived
from tests.harness.processes import RealCluster
from tests.harness.servers.receiver import (
    Received,
    Responder,
    responding,
    running_receiver,
)
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.errors import Malformed, Rejected

pytestmark = pytest.mark.slow


@asynccontextmanager
async def one_node(folder: Path) -> AsyncIterator[TrioClient]:
    """Run a single-node cluster and yield a client."""
    cluster = RealCluster(folder, names=("a",), settings=OPENED)
    async with cluster, cluster.client() as client:
        yield client


async def deliveries(client: TrioClient, webhook: str, number: int) -> list[dict[str, Any]]:
    """Wait until the webhook's history has `number` deliveries, and return it."""

    async def ask() -> list[dict[str, Any]] | None:
        found = await client.webhooks.deliveries(webhook)
        return found if len(found) >= number else None

    return await until(ask, f"{number} deliveries are remembered")


async def test_a_killed_leader_loses_no_event(tmp_path: Path) -> None:
    """The leader is killed right after the webhook is created.

    The other nodes have its secret and continue. After a rotation, both the old and the new secret
    sign.
    """
    with running_receiver() as receiver:
        async with RealCluster(tmp_path, settings=OPENED) as cluster:
            async with cluster.client() as client:
                made = await client.webhooks.create(receiver.url, "orders.>", name="shop")
                sent = [await client.publish("orders.created", b'{"id": 1}', key="a")]
                killed = await cluster.leader()
                await cluster.kill(killed)
                sent += [
                    await client.publish("orders.created", b'{"id": %d}' % n, key="a")
                    for n in range(2, 12)
                ]
                requests = await arrived(receiver, len(sent))
                bodies = [
                    Webhook(made["secret"]).verify(each.body, each.headers) for each in requests
                ]
                assert [body["data"]["id"] for body in bodies] == list(range(1, 12))

                renewed = await client.webhooks.rotate("ep_shop", overlap="1h")
                assert renewed["secret"] != made["secret"]

                async def signed_by_both() -> Received | None:
                    await client.publish("orders.created", b'{"id": 12}', key="a")
                    last = receiver.received[-1]
                    return last if " " in last.headers["webhook-signature"] else None

                last = await until(signed_by_both, "the nodes know the new secret")
                for secret in (renewed["secret"], made["secret"]):
                    assert Webhook(secret).verify(last.body, last.headers)["data"] == {"id": 12}
                with pytest.raises(WebhookVerificationError):
                    Webhook("whsec_" + "A" * 32).verify(last.body, last.headers)

                again = await client.webhooks.resend("ep_shop", sent[3])
                assert again["from"] == "log"

                async def is_repeated() -> bool:
                    return [each.body for each in receiver.received].count(requests[3].body) > 1

                await until(is_repeated, "the event came again")

                async def last_attempt() -> dict[str, Any] | None:
                    return (await client.webhooks.info("ep_shop"))["last"]

                assert (await until(last_attempt, "an attempt is recorded"))["status"] == 204
            await cluster.start(killed)
            await cluster.until_converged()


async def test_dead_lettered_events_can_be_recovered(tmp_path: Path) -> None:
    """One command resends all failed events.

    Events published while the webhook is disabled are kept.
    """
    with running_receiver(responding(410, b"gone away"), responding(204)) as receiver:
        async with one_node(tmp_path) as client:
            await client.webhooks.create(receiver.url, "orders.>", name="shop")
            first = await client.publish("orders.created", b"{}")
            (failed,) = await deliveries(client, "ep_shop", 1)
            assert (failed["revision"], failed["attempt"], failed["status"]) == (first, 1, 410)
            assert failed["id"] == receiver.received[0].headers["webhook-id"]
            assert failed["headers"]["content-length"] == "9"
            assert "gone away" not in repr(failed)
            assert await client.webhooks.answer("ep_shop", failed["number"]) == b"gone away"
            assert await client.webhooks.recover("ep_shop", 0) == 1
            await deliveries(client, "ep_shop", 2)

            assert await client.webhooks.disable("ep_shop", "moving")
            await client.publish("orders.created", b'{"id": 2}')
            await client.webhooks.enable("ep_shop")
            *_, last = await arrived(receiver, 2)
            assert json.loads(last.body)["data"] == {"id": 2}

            for _ in range(3):
                await client.webhooks.rotate("ep_shop")
            with pytest.raises(Rejected, match="at most 4 secrets can be active"):
                await client.webhooks.rotate("ep_shop")
            await client.webhooks.rotate("ep_shop", overlap="0s")  # as after a leaked secret
            assert (await client.webhooks.info("ep_shop"))["secrets"] == {"secret_file": [None]}
            with pytest.raises(Rejected, match="create another one"):
                await client.webhooks.update("ep_shop", {"order_by": "handler"})

            await client.webhooks.delete("ep_shop")
            assert await client.webhooks.list() == []

            async def is_forgotten() -> bool:
                return await client.hooks.list() == []

            await until(is_forgotten, "the node has let go of it")
            with pytest.raises(Rejected, match="unknown_webhook"):
                await client.webhooks.deliveries("ep_shop")


def challenge_responder(secrets: list[str]) -> Responder:
    """Return a responder that answers challenges per the specification, once `secrets` has a
    secret."""

    def answer(handler: BaseHTTPRequestHandler) -> None:
        challenge = handler.headers.get(CHALLENGE)
        proof = {}
        if challenge and secrets:
            proof[RESPONSE] = Webhook(secrets[0]).endpoint_verification_response(challenge)
        responding(204, **proof)(handler)

    return answer


async def test_an_unverified_receiver_gets_no_events(tmp_path: Path) -> None:
    """Nothing is delivered until the receiver is verified, also after its URL changes.

    The challenge carries the webhook's credentials, which a proxy may require. A test delivery
    shows the request and response.
    """
    secrets: list[str] = []
    settings = {"token": "t0ken", "basic_auth": "a:b"}
    with (
        running_receiver(challenge_responder(secrets)) as receiver,
        running_receiver() as unverified,
    ):
        async with one_node(tmp_path) as client:
            url = f"{receiver.url}?key={{token}}"
            made = await client.webhooks.create(url, "orders.>", settings, verify=True)
            webhook = made["webhook"]
            assert made["problem"] == f"{url} answered without webhook-challenge-response"
            assert not made["enabled"]
            await client.publish("orders.created", b"{}")
            with pytest.raises(Rejected, match="webhook_unverified"):
                await client.webhooks.enable(webhook)
            assert all(CHALLENGE in each.headers for each in receiver.received)
            asked = {(each.path, each.headers["authorization"]) for each in receiver.received}
            assert asked == {("/hook?key=t0ken", "Basic YTpi")}
            secrets.append(made["secret"])
            assert (await client.webhooks.enable(webhook))["enabled"]

            async def has_event() -> bool:
                return CHALLENGE not in receiver.received[-1].headers

            await until(has_event, "the event that waited arrived")
            moved = await client.webhooks.update(webhook, url=f"{unverified.url}?{{token}}")
            assert (moved["enabled"], moved["is_verified"]) == (False, False)
            tried = await client.webhooks.test(webhook, {"payload": {"id": 7}})
            assert (tried["status"], tried["topic"]) == (204, "orders.test")
            assert json.loads(tried["request"]["body"])["data"] == {"id": 7}
            assert unverified.received[-1].body.decode() == tried["request"]["body"]
            with pytest.raises(Malformed, match="there is no 'data'; it has topic, key, payload"):
                await client.webhooks.test(webhook, {"data": {"id": 7}})


async def test_enable_verifies_and_resumes_at_the_start_position(tmp_path: Path) -> None:
    """Events before the start position are not sent, although verification enables the webhook."""
    secrets: list[str] = []
    with running_receiver(challenge_responder(secrets)) as receiver:
        async with one_node(tmp_path) as client:
            made = await client.webhooks.create(receiver.url, "orders.>", verify=True)
            await client.publish("orders.old", b"{}", key="a")
            start = await client.publish("orders.new", b"{}", key="a")
            secrets.append(made["secret"])
            shown = await client.webhooks.enable(made["webhook"], start)
            assert (shown["enabled"], shown["is_verified"]) == (True, True)
            assert (await deliveries(client, made["webhook"], 1))[-1]["revision"] == start


async def test_a_key_pair_signs_for_the_id(tmp_path: Path) -> None:
    """The standardwebhooks package verifies the v2a signature with the key that `create` prints."""
    with running_receiver() as receiver:
        async with RealCluster(tmp_path, names=("a",), settings=OPENED) as cluster:
            created = await cluster.cli(
                "webhook", "create", receiver.url, "--events", "orders.>", "--name", "shop",
                "--signature", "v2a", "--set", "headers.X-Team=a",
            )  # fmt: skip
            assert created.returncode == 0, created.stderr
            public = created.stdout.strip()
            async with cluster.client() as client:
                await client.publish("orders.created", b"{}")
            (request,) = await arrived(receiver, 1)
            assert request.headers["x-team"] == "a"
            WebhookAsymmetric("ep_shop", [public]).verify(request.body, request.headers)


async def test_gone_receiver_disables_the_webhook_on_request(tmp_path: Path) -> None:
    """With `disable_on_gone`, a 410 disables the webhook, and its event is sent after `enable`."""
    with running_receiver(responding(410), responding(204)) as receiver:
        async with one_node(tmp_path) as client:
            settings = {"disable_on_gone": True, "retry_pauses": ["100ms"]}
            created = await client.webhooks.create(receiver.url, "orders.>", settings, name="shop")
            assert created["warning"] is None
            await client.publish("orders.new", b"1")

            async def reason() -> Any:
                return (await client.webhooks.info("shop"))["disabled_reason"]

            assert "410" in await until(reason, "the webhook is disabled")
            await client.webhooks.enable("shop")

            async def is_delivered() -> bool:
                await trio.lowlevel.checkpoint()
                return len(receiver.received) > 1

            await until(is_delivered, "the event is sent again")
            assert (await client.webhooks.info("shop"))["dead_letters"] == 0
