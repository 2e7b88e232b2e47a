"""`Idempotency-Key`: every route that changes state repeats its first response or refuses it."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from trio.to_thread import run_sync as in_thread

from cluster.gateway.pages import openapi
from cluster.gateway.requests.route_call import PREFIX
from cluster.gateway.routes.table import ROUTES
from tests.cluster.gateway.examples import HANDLER, METHODS, ExampleRunner, parse_example
from tests.cluster.gateway.http_client import Api, HttpResponse
from tests.cluster.gateway.live import INCOMING, LiveGateway, live_gateway, request, signature
from tests.harness.gateways import gateway_process
from tests.harness.ports import free_port_numbers
from tests.harness.processes import RealCluster
from tests.harness.waiting import until_sync
from tremula.errors import Malformed, Rejected
from tremula.protocol import IDEMPOTENT

JOB = {"name": "charge", "payload": {"cents": 5}}


def content(response: HttpResponse) -> tuple[Any, ...]:
    """Return what a retry must repeat."""
    headers = [response.headers.get(name) for name in ("content-type", "etag", "location")]
    return response.status, response.body, headers


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LiveGateway, str]]:
    """Run a node with access control, and return an administrator's token too."""
    with live_gateway(tmp_path_factory.mktemp("secured"), HANDLER) as live:
        yield live, live.api("POST", "/tokens", {"name": "root", "roles": ["admin"]}).json["token"]


@pytest.mark.slow
def test_every_route_repeats_its_response_or_refuses_the_key(
    secured: tuple[LiveGateway, str],
) -> None:
    """A repetition commits nothing, and OpenAPI lists the header exactly where it works."""
    live, token = secured
    runner = ExampleRunner(f"http://127.0.0.1:{live.api.port}{PREFIX}", token, Path("/dev/null"))
    runner.prepare()
    refusing = set()
    for route in sorted(ROUTES, key=lambda route: METHODS.index(route.method)):
        if route.method == "GET":
            continue
        example = parse_example(route, runner.known)
        headers = {"Authorization": f"Bearer {token}", "Idempotency_Key": route.method + route.path}
        operation = openapi.operation_of(route)
        is_listed = any(each["name"] == "Idempotency-Key" for each in operation["parameters"])
        assert is_listed == ("422" in operation["responses"])
        before = live.commits()
        first = live.api(*example, **headers)
        if not is_listed:
            assert (first.status, live.commits()) == (400, before), route
            assert "does not support Idempotency-Key" in first.json["detail"]
            refusing.add(route.request.name)
            runner.run(route)  # later examples need what it creates
            continue
        assert str(first.status) in route.success_statuses.split(), (route, first.body)
        before = live.commits()
        assert content(live.api(*example, **headers)) == content(first), route
        other = live.api("PUT", "/kv/other", b"", **headers)
        assert (other.status, other.json["code"]) == (422, "idempotency_key_reused"), route
        assert live.commits() == before, route
        if route.path.endswith("/replays"):
            runner.known["REPLAY"] = str(first.json["id"])
    assert {"lock.acquire", "group.fetch", "token.create", "token.rotate"} <= refusing
    assert not {"put", "delete", "txn", "publish", "job.submit", "lease.grant"} & refusing


@pytest.mark.slow
def test_keys_belong_to_a_token_whose_grants_are_checked_again(
    secured: tuple[LiveGateway, str],
) -> None:
    """A rotation keeps them. Another token does not get them, even with the same name."""
    live, root = secured

    def manage(method: str, path: str, body: Any = None) -> Any:
        return live.api(method, f"/tokens{path}", body, Authorization=f"Bearer {root}").json

    def publish(token: str) -> HttpResponse:
        headers = {"Authorization": f"Bearer {token}", "Idempotency_Key": "shared"}
        return live.api("POST", "/topics/mine", b"1", **headers)

    definition = {"name": "ann", "grants": ["topics.publish:mine"]}
    first = publish(manage("POST", "", definition)["token"])
    assert publish(root).json["revision"] > first.json["revision"]
    rotated = manage("POST", "/ann/rotate")["token"]
    assert content(publish(rotated)) == content(first)
    manage("PUT", "/ann", {"grants": ["observe"]})
    # The node now closes the token's connection. A write that crosses that has an unknown outcome,
    # whereas a read is repeated.
    assert live.api("GET", "/status", Authorization=f"Bearer {rotated}").status == 200
    assert publish(rotated).status == 403
    manage("DELETE", "/ann")
    # Likewise, and the refusal of the read makes the gateway drop the connection too.
    assert live.api("GET", "/kv/k", Authorization=f"Bearer {rotated}").status == 401
    assert publish(rotated).status == 401
    assert publish(manage("POST", "", definition)["token"]).json != first.json


def test_a_repetition_is_not_charged_to_a_quota(secured: tuple[LiveGateway, str]) -> None:
    """It also succeeds when the quota is used up."""
    live, root = secured
    definition = {"name": "metered", "roles": ["developer"], "quota_bytes": 1_500}
    token = live.api("POST", "/tokens", definition, Authorization=f"Bearer {root}").json["token"]
    statuses = [
        live.api("PUT", "/kv/q", b"x" * 1_000, Authorization=f"Bearer {token}", Idempotency_Key=key)
        for key in "aba"
    ]
    assert [each.status for each in statuses] == [200, 429, 200]


@pytest.mark.parametrize(
    ("path", "body", "headers"),
    [
        ("/topics/same", b"2", {}),
        ("/topics/other", b"1", {}),
        ("/topics/same?key=a", b"1", {}),
        ("/topics/same?delay_ms=1000", b"1", {}),
        ("/topics/same", b"1", {"Content_Type": "text/plain"}),
        ("/topics/same", b"1", {"Tremula_Break_Glass": "now"}),
        ("/requests/same", b"1", {}),
    ],
)
def test_a_different_request_with_the_same_key_gets_422(
    live: LiveGateway, path: str, body: bytes, headers: dict[str, str]
) -> None:
    """Headers that do not change its meaning may differ."""
    first = live.api("POST", "/topics/same", b"1", Idempotency_Key="same")
    with live.unchanged():
        assert live.api("POST", path, body, Idempotency_Key="same", **headers).status == 422
        again = live.api("POST", "/topics/same", b"1", Idempotency_Key="same", X_Request_Id="2")
    assert content(again) == content(first)


def test_a_request_with_a_key_keeps_its_trace(live: LiveGateway) -> None:
    """A retry may have another one."""
    first, again = (
        live.api("POST", "/topics/t", b"", Idempotency_Key="traced", traceparent=traceparent)
        for traceparent in (f"00-{digit * 32}-{digit * 16}-01" for digit in "12")
    )
    assert content(again) == content(first)
    assert "1" * 32 in live.api("GET", f"/events/{first.json['revision']}").json["traceparent"]


def test_a_key_may_be_quoted_but_not_empty_or_too_long(live: LiveGateway) -> None:
    """Both forms name the same key. A read ignores the header, because it is safe to repeat."""
    first = live.api("POST", "/topics/quoted", b"", Idempotency_Key='a "b"')
    with live.unchanged():
        again = live.api("POST", "/topics/quoted", b"", Idempotency_Key=r'"a \"b\""')
        for key in "", '""', "k" * 257, "é" * 200:
            assert live.api("POST", "/txn", {}, Idempotency_Key=key).status == 400
    assert (first.status, content(again)) == (201, content(first))
    assert live.api("POST", "/topics/quoted", b"", Idempotency_Key="k" * 256).status == 201
    assert live.api("GET", "/whoami", Idempotency_Key="a").status == 200


@pytest.mark.parametrize("condition", ["*", '"{}"', '"{}", "999999"'])
def test_a_failed_precondition_leaves_the_key_unused(live: LiveGateway, condition: str) -> None:
    """A conditional write that succeeded is repeated, although its condition no longer holds."""
    path = f"/kv/conditional{len(condition)}"
    failed = live.api("PUT", path, b"2", If_Match=condition.format(1), Idempotency_Key=path)
    assert failed.status == 412
    matching = condition.format(live.api("PUT", path, b"1").json["revision"])
    first = live.api("PUT", path, b"2", If_Match=matching, Idempotency_Key=path)
    live.api("DELETE", path)
    again = live.api("PUT", path, b"2", If_Match=matching, Idempotency_Key=path)
    assert (first.status, content(again)) == (200, content(first))
    assert live.api("PUT", path, b"2", Idempotency_Key=path).status == 422


def test_a_response_is_repeated_after_the_state_has_changed(live: LiveGateway) -> None:
    """That includes a transaction that failed its comparison, and a queue's description."""
    txn = {"if": [{"key": "flag", "value": "1"}], "then": [{"delete": {"key": "flag"}}]}
    requests = [("POST", "/txn", txn), ("DELETE", "/kv/flag", None), ("PUT", "/queues/q", {})]
    first = [content(live.api(*each, Idempotency_Key=each[1])) for each in requests]
    live.api("PUT", "/kv/flag", b"1")
    live.api("POST", "/queues/q/jobs", JOB)
    with live.unchanged():
        assert [content(live.api(*each, Idempotency_Key=each[1])) for each in requests] == first


def test_veto_rules_see_the_first_request_only(live: LiveGateway) -> None:
    """A vetoed request leaves the key unused, and a new rule does not refuse a repetition."""
    first = live.api("PUT", "/kv/bills/1", b"{}", Idempotency_Key="bill 1")
    rule = {"name": "totals", "keys": "bills/", "require": "json.total > 0"}
    assert live.api("POST", "/vetoes", {"rule": rule}).status == 200
    assert content(live.api("PUT", "/kv/bills/1", b"{}", Idempotency_Key="bill 1")) == content(
        first
    )
    for key, body, more in (
        ("bill 2", b'{"total": 1}', {}),
        ("bill 3", b"{}", {"Tremula_Break_Glass": "a test"}),
    ):
        assert live.api("PUT", "/kv/bills/2", b"{}", Idempotency_Key=key).status == 403
        passed, again = (
            live.api("PUT", "/kv/bills/2", body, Idempotency_Key=key, **more) for _ in range(2)
        )
        assert (passed.status, content(again)) == (200, content(passed))
    live.api("DELETE", "/vetoes/totals")


def test_a_key_is_also_a_message_id_for_native_clients(live: LiveGateway) -> None:
    """Either may come first. A different payload gets 422 over HTTP."""
    revision = live.client.publish("both", b"1", message_id="native")
    assert live.api("POST", "/topics/both", b"2", Idempotency_Key="native").status == 422
    found = live.api("POST", "/topics/both", b"1", Idempotency_Key="native").json
    assert found == {"revision": revision}
    found = live.api("POST", "/topics/both", b"1", Idempotency_Key="http").json
    assert found == {"revision": live.client.publish("both", b"1", message_id="http")}


def test_a_stored_result_needs_the_arguments_that_produced_it(live: LiveGateway) -> None:
    """Otherwise a native client could read it with a request that needs fewer grants."""
    live.client.request(IDEMPOTENT, ["read", b"", "txn", [[], [["get", "secret"]]]])
    with pytest.raises(Rejected, match="idempotency_key_reused"):
        live.client.request(IDEMPOTENT, ["read", b"", "txn", [[], []]])
    for args in [], ["", b"", "put", []], ["k", b"", "get", ["a"]], ["k", b"", IDEMPOTENT, []]:
        with pytest.raises(Malformed):
            live.client.request(IDEMPOTENT, args)


def test_a_reply_is_repeated_after_the_cluster_has_deleted_it(live: LiveGateway) -> None:
    """It is stored with the key."""
    ask = "POST", "/requests/prices?wait=20", b"apples"
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(live.api, *ask, Idempotency_Key="price")
        (event,) = live.api("GET", "/events?pattern=prices&wait=20").json["events"]
        live.client.respond(event["revision"], b"\xff1.20")
        first = waiting.result()
    live.client.request("reply.forget", [event["revision"]])
    assert first.json["reply"] is not None
    assert content(live.api(*ask, Idempotency_Key="price")) == content(first)


@pytest.mark.slow
def test_an_incoming_webhook_refuses_another_body_with_the_same_key(live: LiveGateway) -> None:
    """The same body with another key is another delivery."""

    def deliver(body: bytes, key: str) -> int:
        headers = signature(body), f"Idempotency-Key: {key}"
        return live.exchange(request("POST", INCOMING, body, *headers)).status

    deliveries = (b"1", "a"), (b"1", "a"), (b"2", "a"), (b"1", "b"), (b"2", "c"), (b"2", "a")
    assert [deliver(*each) for each in deliveries] == [204, 204, 422, 204, 204, 422]
    events = live.api("GET", "/events?pattern=incoming.>").json["events"]
    events += live.api("GET", "/events?pattern=incoming").json["events"]
    assert [event["data"]["payload"] for event in events] == ["1", "1", "2"]


@pytest.mark.slow
def test_the_window_and_the_space_are_configurable(tmp_path: Path) -> None:
    """At the bound, new keys are refused until old ones expire."""
    limits = "[limits.client]\nidempotency_window = '2s'\nidempotency_bytes_max = 200\n"
    with live_gateway(tmp_path, limits) as live:
        first = live.api("POST", "/topics/t", b"", Idempotency_Key="a")
        full = live.api("POST", "/topics/t", b"", Idempotency_Key="b")
        assert (full.status, full.json["code"]) == (429, "idempotency_keys_full")
        until_sync(
            lambda: live.api("POST", "/topics/t", b"", Idempotency_Key="a").json != first.json
        )
        assert len(live.api("GET", "/events?pattern=t").json["events"]) == 2


@pytest.mark.slow
async def test_keys_hold_across_gateways_and_failures(tmp_path: Path) -> None:
    """Duplicates get the first response, also after all nodes were killed."""
    async with RealCluster(tmp_path) as cluster:
        endpoints = [str(cluster.endpoint(label)) for label in cluster.nodes]
        with ExitStack() as stack:
            apis = [Api(port) for port in free_port_numbers(2)]
            for api, order in zip(apis, (endpoints, endpoints[::-1]), strict=True):
                gateway = gateway_process(",".join(order), f"127.0.0.1:{api.port}")
                await in_thread(stack.enter_context, gateway)

            def post_all(path: str, body: Any) -> tuple[int, Any]:
                """Send duplicates through both gateways at once, and return their one response."""
                with ThreadPoolExecutor(8) as pool:
                    sent = pool.map(
                        lambda api: api("POST", path, body, Idempotency_Key=path), apis * 4
                    )
                    ((status, found),) = {(each.status, each.body) for each in sent}
                return status, json.loads(found)

            topics = "/topics/now", "/topics/later?delay_ms=600000", "/requests/ask"
            published = [await in_thread(post_all, path, b"1") for path in topics]
            assert [status for status, _ in published] == [201, 202, 202]
            for path in topics:
                assert (await in_thread(post_all, path, b"2"))[0] == 422
            assert [await in_thread(post_all, path, b"1") for path in topics] == published
            job = await in_thread(post_all, "/queues/pay/jobs", JOB)
            assert (job[0], job[1]["is_new"]) == (201, True)

            leader = await cluster.leader()
            await cluster.kill(leader)
            assert await in_thread(post_all, "/queues/pay/jobs", JOB) == job
            await cluster.kill(*cluster.nodes)
            await cluster.start(*cluster.nodes)
            assert await in_thread(post_all, "/queues/pay/jobs", JOB) == job
            await cluster.until_converged()
