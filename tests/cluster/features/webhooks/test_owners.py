"""A token for one owner's webhooks manages those, and learns nothing about any other."""

import json
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from itertools import count
from typing import Any
from urllib.parse import quote

import pytest

from cluster.core.access.operator_token import FILE
from hooks.webhooks import state as webhook_state
from hooks.webhooks.signing import CHALLENGE, RESPONSE, challenge_response
from tests.harness.cli_node import running_node
from tests.harness.servers.receiver import responding, running_receiver
from tests.harness.waiting import until_sync
from tremula.client import ClientOptions
from tremula.client.blocking import BlockingClient, open_client
from tremula.errors import Forbidden, Malformed, Rejected, TremulaError

NETWORKS = '[hooks.webhooks]\nopen_networks = ["127.0.0.0/8"]\nowner_networks = ["127.0.0.1/32"]\n'
URL = "http://127.0.0.1:9/unused"
SECRET = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD"
UNRESOLVABLE = "a." * 127 + "invalid"  # too long, so the resolver sends no query
Connect = Callable[..., BlockingClient]


@pytest.fixture(scope="module")
def connect(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connect]:
    """Run a node. The function opens a client with a new token that has the given grants."""
    folder, numbers = tmp_path_factory.mktemp("node"), count()
    with running_node(folder, NETWORKS) as endpoint:
        options = ClientOptions(token=(folder / "data" / FILE).read_text().strip())
        with open_client(endpoint, options=options) as admin:

            def connect(*grants: str) -> BlockingClient:
                token = admin.request("token.create", [f"t{next(numbers)}", grants])["token"]
                return open_client(endpoint, options=ClientOptions(token=token))

            yield connect


def tenant(connect: Connect, owner: str) -> BlockingClient:
    """Open a client for an owner that may read the topics below its name."""
    return connect(f"webhooks.manage:{owner}", f"topics.read:{owner}.>")


@pytest.mark.slow
def test_an_owner_sees_a_failure_and_recovers_from_it(connect: Connect) -> None:
    """The error stays readable after the secret has changed."""
    answers = responding(500, b"broken"), responding(204)
    with connect("admin") as admin, tenant(connect, "a") as a, running_receiver(*answers) as to:
        created = a.webhooks.create(to.url, "a.>", {"retry_count": 0}, name="main")
        assert (created["webhook"], created["owner"]) == ("ep_a--main", "a")
        revision = admin.publish("a.paid", "1")
        until_sync(lambda: a.webhooks.info("main")["dead_letters"])
        a.webhooks.rotate("main")
        (delivery,) = a.webhooks.deliveries("main")
        assert delivery["error"].endswith("answered 500")
        assert a.webhooks.answer("main", delivery["number"]) == b"broken"
        (letter,) = a.request("dlq.list", ["hook.ep_a--main"])
        assert a.request("dlq.show", ["hook.ep_a--main", letter["revision"]])["event"]
        assert a.webhooks.recover("main", 0) == 1
        until_sync(lambda: len(to.received) == 2)
        a.webhooks.resend("main", revision)
        until_sync(lambda: len(to.received) == 3)
        assert a.webhooks.test("main")["status"] == 204


@pytest.mark.slow
def test_a_foreign_webhook_looks_like_one_that_does_not_exist(connect: Connect) -> None:
    """Neither errors nor lists change when others create webhooks, and the names stay free."""
    requests: list[tuple[Any, ...]] = [
        ("webhook.show",), ("webhook.update", {}), ("webhook.rotate",), ("webhook.enable",),
        ("webhook.delete",), ("webhook.test",), ("webhook.deliveries",), ("webhook.answer", 1),
        ("webhook.resend", 1), ("webhook.recover", 0), ("hook.disable",), ("dlq.list",),
    ]  # fmt: skip
    names = ("prod", "ep_prod", "c--prod", "ep_c--prod", "ep_b--prod", "hook.ep_c--prod")
    names += ("b--prod", "ep_ep_b--prod")

    def errors(client: BlockingClient) -> Iterator[str]:
        for request, *arguments in requests:
            for name in names:
                with pytest.raises(TremulaError) as raised:
                    client.request(request, [name, *arguments])
                yield repr(raised.value)

    with connect("admin") as admin, tenant(connect, "b") as b, tenant(connect, "c") as c:
        before = list(errors(b))
        admin.webhooks.create(URL, "b.>", name="prod")
        c.webhooks.create(URL, "c.>", name="prod")
        admin.webhooks.create(URL, "b.>", name="prod", owner="ep_b")
        assert list(errors(b)) == before
        assert b.webhooks.list() == b.webhooks.list(search="prod") == []
        with pytest.raises(Forbidden):
            b.webhooks.list(owner="c")
        with pytest.raises(Forbidden):
            b.webhooks.create(URL, "b.>", owner="c")
        created = [b.webhooks.create(URL, "b.>", name=name)["webhook"] for name in names[:3:2]]
        assert created == ["ep_b--prod", "ep_b--c--prod"]


def test_a_deletion_during_verification_suggests_no_foreign_webhook(connect: Connect) -> None:
    """The result quotes the rejection of the last step, which looks for similar ids."""
    with tenant(connect, "k") as k, tenant(connect, "k") as second, tenant(connect, "l") as other:

        def delete_and_pass(handler: BaseHTTPRequestHandler) -> None:
            second.webhooks.delete("invoices")
            signed = challenge_response(SECRET, handler.headers[CHALLENGE], "ep_k--invoices")
            responding(204, **{RESPONSE: signed})(handler)

        other.webhooks.create(URL, "l.>", name="invoices")
        with running_receiver(delete_and_pass) as to:
            created = k.webhooks.create(
                to.url, "k.>", {"secret": SECRET}, name="invoices", verify=True
            )
        assert created["problem"] == 'unknown_webhook: there is no webhook "ep_k--invoices"'


def test_a_request_that_is_too_large_to_rebuild_is_rejected(connect: Connect) -> None:
    """A template can exceed the size limit of a body, which is not an internal fault."""
    settings = {"body": '"' + "{text}" * 100 + '"'}
    with connect("admin") as admin, tenant(connect, "m") as m, running_receiver() as to:
        m.webhooks.create(to.url, "m.>", name="main")
        admin.publish("m.large", "x" * 100_000)
        until_sync(lambda: m.webhooks.deliveries("main"))
        m.webhooks.update("main", settings)
        with pytest.raises(Rejected, match="the filled template has more than"):
            m.request("webhook.request", ["main", 1])


def test_an_owner_subscribes_only_within_its_grants(connect: Connect) -> None:
    """It can still stop a webhook whose pattern it may not read, but not send anything with it."""
    with connect("admin") as admin, connect("webhooks.manage:d", "topics.read:hooks.kv.>") as d:
        for pattern in (">", "other.>", "hooks.kv.>"):
            with pytest.raises(Forbidden):
                d.webhooks.create(URL, pattern)
        admin.webhooks.create(URL, "other.>", name="wide", owner="d")
        assert d.webhooks.info("wide")["actor"] is None
        assert d.webhooks.disable("wide")
        for request in (
            ("update", {"url": f"{URL}2"}), ("enable", "earliest"), ("test",), ("resend", 1),
            ("recover", 0),
        ):  # fmt: skip
            with pytest.raises(Forbidden, match=r"topics\.read:other\.>"):
                d.request(f"webhook.{request[0]}", ["wide", *request[1:]])
        d.webhooks.delete("wide")


@pytest.mark.parametrize(
    "settings",
    [
        {"token_file": "/nowhere"}, {"body_file": "/nowhere"}, {"after": ["h"]}, {"scope": "node"},
        {"priority": 0}, {"on_failure": "block"}, {"disable_after_ms": 0}, {"type": "shell"},
        {"timeout": "31s"}, {"retry_count": 11}, {"retry_pauses": ["2d"]},
    ],
)  # fmt: skip
def test_some_settings_are_the_operators(connect: Connect, settings: dict[str, Any]) -> None:
    """They are refused when a webhook is created and when it is changed."""
    with tenant(connect, "e") as e:
        webhook = e.webhooks.create(URL, "e.>")["webhook"]
        with pytest.raises(Malformed, match=next(iter(settings))):
            e.webhooks.create(URL, "e.>", settings)
        with pytest.raises(Malformed, match=next(iter(settings))):
            e.webhooks.update(webhook, settings)


def test_open_networks_are_closed_to_owners(connect: Connect) -> None:
    """The guard refuses before it connects, and the message names no address."""
    with tenant(connect, "f") as f:
        created = f.webhooks.create("http://127.0.0.2:9/", "f.>", verify=True)
        tested = f.webhooks.test(created["webhook"])
        for message in (created["warning"], created["problem"], tested["error"]):
            assert "owner_networks" in message
            assert "not a public address" not in message


def test_a_blocked_host_looks_like_one_that_does_not_exist(connect: Connect) -> None:
    """Otherwise an owner could find out which names the nodes can resolve."""

    def messages(url: str) -> tuple[str, ...]:
        created = p.webhooks.create(url, "p.>", verify=True)
        return created["warning"], created["problem"], p.webhooks.test(created["webhook"])["error"]

    with tenant(connect, "p") as p:
        assert messages("https://127.0.0.2:9/") == messages(f"https://{UNRESOLVABLE}:9/")


@pytest.mark.parametrize("settings", [{"template": "pagerduty"}, {"body": '"{token:9}"'}])
def test_a_test_delivery_shows_no_token_in_its_body(
    connect: Connect, settings: dict[str, Any]
) -> None:
    """JSON escapes some characters, and a placeholder may truncate."""
    token = 's"é\\cret-key'
    with connect("admin") as admin, tenant(connect, "n") as n, running_receiver() as to:
        created = admin.webhooks.create(to.url, "n.>", {"token": token, **settings}, owner="n")
        assert "cret" not in repr(n.webhooks.test(created["webhook"]))
        assert b"cret" in to.received[0].body


@pytest.mark.parametrize("settings", [{"token": 's"/cret-key'}, {"basic_auth": "ann:s/cret-key"}])
def test_credentials_that_a_receiver_echoes_are_hidden(
    connect: Connect, settings: dict[str, Any]
) -> None:
    """The owner reads the responses, but the credentials may be the operator's."""

    def echo(handler: BaseHTTPRequestHandler) -> None:
        sent = handler.headers["Authorization"]
        body = f"{json.dumps(sent)} {quote(sent, safe='')}".encode()
        responding(401, body, Echo=sent)(handler)

    with connect("admin") as admin, tenant(connect, "o") as o, running_receiver(echo) as to:
        tested = o.webhooks.test(
            admin.webhooks.create(to.url, "o.>", settings, owner="o")["webhook"]
        )
    scheme = "Bearer" if "token" in settings else "Basic"
    assert tested["answer"] == f'"{scheme} ..." {scheme}%20...'.encode()
    assert tested["headers"]["echo"] == f"{scheme} ..."


def test_an_operator_sets_an_owner_once(connect: Connect) -> None:
    """The webhook keeps its id, and the settings that the operator chose."""
    with connect("admin") as admin, tenant(connect, "g") as g:
        admin.webhooks.create(URL, "g.>", {"priority": 1}, name="old")
        admin.webhooks.update("old", owner="g")
        assert g.webhooks.update("old", {"timeout": "1s"})["webhook"] == "ep_old"
        for client in (admin, g):
            for owner in ("g2", None):
                with pytest.raises(Rejected, match="cannot be changed"):
                    client.webhooks.update("old", {"owner": owner})
        assert [each["webhook"] for each in admin.webhooks.list(owner="g,g2")] == ["ep_old"]


def test_owners_cannot_use_up_the_webhooks(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each has a limit, and so have all together. Neither applies to an operator."""
    monkeypatch.setattr(webhook_state, "OWNER_WEBHOOKS_MAX", 1)
    with connect("admin") as admin, tenant(connect, "i") as i, tenant(connect, "j") as j:
        i.webhooks.create(URL, "i.>")
        with pytest.raises(Rejected, match="an owner can create at most 1"):
            i.webhooks.create(URL, "i.>")
        monkeypatch.setattr(webhook_state, "OPERATOR_WEBHOOKS_RESERVED", webhook_state.WEBHOOKS_MAX)
        with pytest.raises(Rejected, match="only an operator"):
            j.webhooks.create(URL, "j.>")
        admin.webhooks.create(URL, "i.>", owner="i")


def test_an_owner_cannot_move_a_stored_token_into_a_header(connect: Connect) -> None:
    """The receiver may echo that header, and the owner can read its responses."""
    with connect("admin") as admin, tenant(connect, "h") as h:
        admin.webhooks.create("https://h.example/", "h.>", {"token": "s3"}, name="m", owner="h")
        with pytest.raises(Forbidden):
            h.webhooks.update("m", {"headers": {"X-Request-Id": "{token}"}})
        h.webhooks.update("m", {"headers": {"X-Request-Id": "{token}"}, "token": "own"})
