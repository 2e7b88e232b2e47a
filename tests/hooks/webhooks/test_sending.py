"""Webhooks sent through the real handler host to test receivers on loopback."""

import json
import socket
import time
from base64 import b64encode
from contextlib import ExitStack
from dataclasses import replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
import tomli
import trio

from hooks.configuration.config import parse_hooks
from hooks.configuration.handlers import parse_handler
from hooks.configuration.sections import WebhookRules
from hooks.configuration.webhook_settings import SCHEDULE_MS, is_final
from hooks.execution.work.handler_work import HandlerWork
from hooks.handlers.requirements import missing_requirement
from hooks.webhooks import signing
from hooks.webhooks.sending import _retry_after_ms
from pubsub.group_reads import Assignment
from tests.harness.paths import ROOT
from tests.harness.servers.receiver import Responder, responding, running_receiver
from tests.hooks.handlers.host_attempts import LIMITS
from tests.hooks.webhooks.sending import running, sent, webhook
from tests.hooks.workbench import attempt, write_event
from tremula.runtime.api.delivery import to_delivery
from tremula.runtime.calls.outcomes import Failed, FailureKind, Succeeded

SECRETS = ("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD")
EXAMPLES = ROOT / "configs" / "webhooks"


@pytest.mark.slow
async def test_an_event_is_a_signed_request(tmp_path: Path) -> None:
    """During a rotation, the signature can be verified with either secret."""
    (tmp_path / "secrets").write_text("\n".join(SECRETS) + "\n")
    (tmp_path / "token").write_text("t0ken\n")
    with running_receiver() as receiver:
        handler = webhook(
            receiver.url,
            secret_file=str(tmp_path / "secrets"),
            token_file=str(tmp_path / "token"),
            headers={"X-Team": "a"},
        )
        async with running() as host:
            assert isinstance(await sent(host, handler), Succeeded)
        (request,) = receiver.received
    assert request.headers["x-team"] == "a"
    assert request.headers["user-agent"] == "Tremula"
    assert request.headers["authorization"] == "Bearer t0ken"
    assert request.headers["content-type"] == "application/json"
    document = json.loads(request.body)
    assert document["type"] == "hooks.kv.write_committed"
    assert document["data"]["key"] == "a"
    for secret in SECRETS:
        assert signing.verify([secret], request.headers, int(time.time()), request.body)


@pytest.mark.slow
async def test_retry_keeps_the_message_id(tmp_path: Path) -> None:
    """A retry keeps its id so that receivers can deduplicate, also in CloudEvents format."""
    with running_receiver() as receiver:
        async with running() as host:
            handler = webhook(receiver.url, form="cloudevents", headers={"user-agent": "shop"})
            for number in (1, 2):
                await sent(host, handler, number)
        first, second = receiver.received
    assert first.headers[signing.ID] == second.headers[signing.ID] == json.loads(first.body)["id"]
    assert first.headers["content-type"] == "application/cloudevents+json"
    assert first.headers["user-agent"] == "shop"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "headers", "pause_ms", "holds_ms"),
    [
        (500, {}, None, None),
        (404, {}, None, None),
        (301, {"Location": "http://127.0.0.1:1/"}, None, None),  # never followed
        (429, {"Retry_After": "60"}, 60_000, 60_000),  # pauses all deliveries
        (503, {}, None, 0),
        (500, {"Retry_After": "99999999"}, 86_400_000, None),
        (500, {"Retry_After": "soon"}, None, None),
    ],
)
async def test_failed_delivery_is_retried(
    status: int, headers: dict[str, str], pause_ms: int | None, holds_ms: int | None
) -> None:
    """A failed delivery is retried, no sooner than `Retry-After` allows."""
    with running_receiver(responding(status, b"no <b>", **headers)) as receiver:
        async with running() as host:
            outcome = await sent(host, webhook(receiver.url))
        assert len(receiver.received) == 1
    assert isinstance(outcome, Failed)
    assert not outcome.final
    assert (outcome.retry_after_ms, outcome.hold_handler_ms) == (pause_ms, holds_ms)
    assert f"answered {status}: no <b>" in outcome.error


def test_timeouts_are_retried_on_the_schedule() -> None:
    """Timeouts and crashes follow the retry schedule too: a receiver may be down for three days."""
    work = HandlerWork(webhook("https://a.example"), LIMITS, 1 << 20)
    owned = [Assignment("hook.tell", number, 1, 0, releasing=False) for number in range(16)]
    work.assign(owned, lambda partition: ())
    now_ms = 0
    assert work.can_read(1)
    work.offer(to_delivery(write_event()))
    work.advance(1)
    for pause_ms in SCHEDULE_MS:
        work.wake(now_ms)
        items = work.take(now_ms)
        assert items
        work.end(items, Failed("no answer", kind=FailureKind.TIMEOUT), now_ms, random=0.5)
        due_ms = work.due_ms(now_ms)
        assert due_ms == now_ms + pause_ms + pause_ms // 20
        now_ms = due_ms
    assert not work.finished


@pytest.mark.parametrize(
    ("status", "finals", "expected"),
    [(410, (410,), True), (404, (410,), False), (404, ("4xx",), True), (429, ("4xx",), False),
     (429, ("4xx", 429), True), (500, ("4xx",), False)],
)  # fmt: skip
def test_final_statuses_are_configurable(
    status: int, finals: tuple[int | str, ...], expected: bool
) -> None:
    """Final statuses are listed singly or by class, but a class excludes transient statuses."""
    assert is_final(status, finals) is expected


@pytest.mark.slow
async def test_final_status_is_not_retried() -> None:
    """410 is final by default, and other statuses are final if configured."""
    with running_receiver(responding(410), responding(400)) as receiver:
        async with running() as host:
            gone = await sent(host, webhook(receiver.url))
            refused = await sent(host, webhook(receiver.url, final_statuses=[400]))
    assert isinstance(gone, Failed)
    assert gone.final
    assert isinstance(refused, Failed)
    assert refused.final


@pytest.mark.slow
async def test_endless_or_silent_response_is_bounded() -> None:
    """Only the start of an endless response is read, and a silent receiver times out."""

    def endless(handler: BaseHTTPRequestHandler) -> None:
        handler.send_response(200)
        handler.send_header("Content-Length", str(1 << 40))
        handler.end_headers()
        try:
            while True:
                handler.wfile.write(b"x" * 65_536)
        except OSError:
            handler.close_connection = True

    with running_receiver(endless) as receiver, socket.create_server(("127.0.0.1", 0)) as silent:
        async with running() as host:
            assert isinstance(await sent(host, webhook(receiver.url)), Succeeded)
            url = f"http://127.0.0.1:{silent.getsockname()[1]}/"
            outcome = await sent(host, webhook(url, timeout="200ms"))
    assert isinstance(outcome, Failed)
    assert outcome.kind is FailureKind.TIMEOUT


def dripping(head: bytes, part: bytes) -> Responder:
    """Return a responder that sends `head` at once and then `part` every 50 ms forever."""

    def answer(handler: BaseHTTPRequestHandler) -> None:
        handler.close_connection = True
        try:
            handler.wfile.write(head)
            while True:
                handler.wfile.write(part)
                time.sleep(0.05)  # sleep: a slow receiver
        except OSError:
            pass

    return answer


OK_HEADERS = b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "is_taken", "error"),
    [
        (dripping(OK_HEADERS, b"x"), True, ""),
        (
            dripping(OK_HEADERS.replace(b"200 OK", b"500 No") + b"xxx", b"x"),
            False,
            "answered 500: xxx",
        ),
        (dripping(b"", b"H"), False, "timeout"),
        (dripping(b"HTTP/1.1 200 OK\r\n", b"X-A: " + b"b" * 8_000 + b"\r\n"), False, "Protocol"),
        (lambda handler: handler.wfile.write(OK_HEADERS + b"short"), True, ""),
        (lambda handler: handler.wfile.write(b"nonsense\r\n\r\n"), False, "ProtocolError"),
        (lambda handler: handler.connection.close(), False, "Error"),
    ],
    ids=["slow", "slow failure", "slow head", "endless head", "short", "nonsense", "reset"],
)
async def test_misbehaving_receiver_takes_bounded_time(
    answer: Responder, is_taken: bool, error: str
) -> None:
    """One deadline covers the whole exchange, and a received status counts whatever follows it."""

    def closing(handler: BaseHTTPRequestHandler) -> None:
        handler.close_connection = True
        answer(handler)

    with running_receiver(closing) as receiver, running_receiver() as healthy:
        async with running() as host:
            await sent(host, webhook(healthy.url, timeout="30s"))  # this imports the sender
            timeout_ms = 1_500 if error == "timeout" else 30_000
            outcome = await sent(host, webhook(receiver.url, timeout=f"{timeout_ms}ms"))
    assert isinstance(outcome, Succeeded) == is_taken
    assert isinstance(outcome, Succeeded) or error in outcome.error


@pytest.mark.slow
async def test_hanging_receivers_do_not_block_others() -> None:
    """A request gets a connection even while many others are waiting for responses."""
    with (
        running_receiver() as receiver,
        socket.create_server(("127.0.0.1", 0), backlog=200) as silent,
        ExitStack() as accepted,
    ):
        hanging = webhook(f"http://127.0.0.1:{silent.getsockname()[1]}/", timeout="30s")
        async with running() as host, trio.open_nursery() as nursery:
            nursery.cancel_scope.deadline = trio.current_time() + 25  # before they time out
            for number in range(100):
                nursery.start_soon(sent, host, hanging, number + 1)
            for _ in range(100):
                connection, _ = await trio.to_thread.run_sync(silent.accept, abandon_on_cancel=True)
                accepted.enter_context(connection)
            assert isinstance(await sent(host, webhook(receiver.url)), Succeeded)
            nursery.cancel_scope.cancel()
        assert len(receiver.received) == 1


@pytest.mark.slow
async def test_token_placeholders_and_basic_auth(tmp_path: Path) -> None:
    """The token is substituted into a header, the body or the URL, and never appears in errors."""
    (tmp_path / "token").write_text("T1/t0ken\n")
    (tmp_path / "login").write_text("ann:pass word\n")
    (tmp_path / "form.json").write_text('{"key": "{event.key}", "token": "{token}"}')
    token = {"token_file": str(tmp_path / "token")}
    with running_receiver(*[responding(204)] * 3, responding(500)) as receiver:
        async with running() as host:
            key = webhook(receiver.url, headers={"X-Api-Key": "k {token}"}, **token)
            assert isinstance(await sent(host, key), Succeeded)
            own = webhook(receiver.url, body_file=str(tmp_path / "form.json"), **token)
            assert isinstance(await sent(host, own), Succeeded)
            login = {"basic_auth_file": str(tmp_path / "login")}
            assert isinstance(await sent(host, webhook(receiver.url, **login)), Succeeded)
            slack = webhook(f"{receiver.url}/{{token}}", template="slack", **token)
            outcome = await sent(host, slack)
    header, first, second, third = receiver.received
    assert header.headers["x-api-key"] == "k T1/t0ken"
    assert "authorization" not in header.headers
    assert json.loads(first.body) == {"key": "a", "token": "T1/t0ken"}
    assert "authorization" not in first.headers
    assert second.headers["authorization"] == f"Basic {b64encode(b'ann:pass word').decode()}"
    assert third.path == "/hook/T1/t0ken"
    assert "authorization" not in third.headers
    assert isinstance(outcome, Failed)
    assert "t0ken" not in outcome.error


@pytest.mark.slow
async def test_batch_is_one_request_and_body_size_is_limited() -> None:
    """A batch is sent in log order, and an oversized body is a final failure."""
    with running_receiver() as receiver:
        handler = webhook(receiver.url, batch_max=4)
        events = tuple(to_delivery(write_event(number, key="a")) for number in (3, 4))
        async with running() as host:
            both = replace(attempt(handler), deliveries=events)
            assert isinstance(await host.execute(both), Succeeded)
            outcome = await sent(host, webhook(receiver.url, body_bytes_max=50))
        (request,) = receiver.received
    assert [each["id"] for each in json.loads(request.body)] == ["c1-3", "c1-4"]
    assert isinstance(outcome, Failed)
    assert outcome.final
    assert outcome.error.startswith("the body has ")


@pytest.mark.slow
async def test_receiver_can_abort_retries() -> None:
    """The header `webhook-delivery: abort-message` makes a failure final."""
    with running_receiver(responding(500, webhook_delivery="abort-message")) as receiver:
        async with running() as host:
            outcome = await sent(host, webhook(receiver.url))
    assert isinstance(outcome, Failed)
    assert outcome.final


@pytest.mark.slow
async def test_private_addresses_require_open_networks() -> None:
    """A private address is refused before anything is sent.

    The failure is not final, because another node's configuration may allow the network.
    """
    with running_receiver() as receiver:
        async with running(WebhookRules()) as host:
            outcome = await sent(host, webhook(receiver.url))
        assert receiver.received == []
    assert isinstance(outcome, Failed)
    assert not outcome.final
    assert "127.0.0.1 is not a public address" in outcome.error


@pytest.mark.slow
async def test_invalid_secret_error_names_the_file(tmp_path: Path) -> None:
    """The error names the file and the problem, but never the secret."""
    (tmp_path / "secrets").write_text("whsec_c2VjcmV0")
    with running_receiver() as receiver:
        async with running() as host:
            handler = webhook(receiver.url, secret_file=str(tmp_path / "secrets"))
            outcome = await sent(host, handler)
        assert receiver.received == []
    assert isinstance(outcome, Failed)
    assert "secrets: a secret has from 16 to 64 bytes, not 6" in outcome.error
    assert "c2VjcmV0" not in outcome.error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "content", "reason"),
    [
        ("token_file", None, "No such file or directory"),
        ("body_file", None, "No such file or directory"),
        ("body_file", '{"a": "{evnt}"}', "there is no {evnt}"),
        ("token_file", "", "is empty"),
    ],
)
async def test_fixable_file_errors_are_retried(
    key: str, content: str | None, reason: str, tmp_path: Path
) -> None:
    """A missing or invalid file is a retryable failure with a clear message."""
    file = tmp_path / "file"
    if content is not None:
        file.write_text(content)
    handler = webhook("http://127.0.0.1:1/", **{key: str(file)})
    if content != "":
        assert str(file) in str(missing_requirement(handler, {}))
    async with running() as host:
        outcome = await sent(host, handler)
    assert isinstance(outcome, Failed)
    assert not outcome.final
    assert reason in outcome.error
    assert "Traceback" not in outcome.error
    assert ".py" not in outcome.error


@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"url": "example.com/hook"}, "https://example.com/hook"),
        ({"url": "https://ann:pw@example.com/"}, "must not contain a user name"),
        ({"url": "https://example.com/a b"}, "no spaces"),
        ({"headers": {"Webhook-Id": "a"}}, "set by the node"),
        ({"headers": {"X-A": "a\r\nX-B: b"}}, "printable ASCII"),
        ({"headers": {"X A": "a"}}, "not a valid header name"),
        ({"backoff": [5]}, "an array of durations"),
        ({"final_statuses": [200]}, "from 300 to 599"),
        ({"command": "true"}, 'requires type = "shell"'),
    ],
)
def test_invalid_definition_is_rejected(keys: dict[str, object], reason: str) -> None:
    """The error says what is accepted."""
    table = {"name": "tell", "type": "webhook", "pattern": "a", "url": "https://a.example", **keys}
    found, problems = parse_handler(table)
    assert found is None
    assert reason in "; ".join(map(str, problems))


def test_open_networks_are_validated() -> None:
    """`open_networks` accepts CIDR networks and rejects other strings."""
    config, problems = parse_hooks({"webhooks": {"open_networks": ["10.0.0.0/8"]}})
    assert config is not None, problems
    assert config.webhooks.open_networks == ("10.0.0.0/8",)
    _, problems = parse_hooks({"webhooks": {"open_networks": ["inside"]}})
    assert "expected a network such as 10.0.0.0/8" in str(problems[0])


def test_webhook_registers_as_in_process_for_older_nodes() -> None:
    """A webhook registers as `in_process`, as stored policies have it."""
    handler = webhook("https://example.com/")
    assert handler.policy()["type"] == "in_process"
    assert handler.with_policy(handler.policy()) == handler


@pytest.mark.slow
@pytest.mark.parametrize(
    "tables",
    [tomli.loads(file.read_text())["handlers"] for file in sorted(EXAMPLES.glob("*.toml"))],
    ids=lambda tables: str(tables[0]["name"]),
)
async def test_the_examples_reach_a_receiver(tables: list[dict[str, Any]], tmp_path: Path) -> None:
    """Each example works with its URL pointed at a local receiver."""
    (tmp_path / "token").write_text("t0ken")
    for table in tables:
        with running_receiver() as receiver:
            url = receiver.url + ("/{token}" if "{token}" in table["url"] else "")
            if "body_file" in table:
                table["body_file"] = str(EXAMPLES / table["body_file"])
            handler, problems = parse_handler(
                {**table, "url": url, "token_file": str(tmp_path / "token")}
            )
            assert handler is not None, problems
            async with running() as host:
                assert isinstance(await sent(host, handler), Succeeded)
            (request,) = receiver.received
        assert "t0ken" in request.path + request.body.decode()


@pytest.mark.parametrize("date", ["Thu, 01 Jan 1970 00:01:00 GMT", "Thu Jan  1 00:01:00 1970"])
def test_a_date_in_retry_after_is_in_utc(date: str) -> None:
    """The node's own time zone does not matter."""
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", "EST5")
            time.tzset()
            assert _retry_after_ms(date, now_s=0) == 60_000
    finally:
        time.tzset()
