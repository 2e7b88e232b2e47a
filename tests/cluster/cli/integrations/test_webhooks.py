"""Webhooks from the command line, against a real node and a local receiver."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from standardwebhooks import Webhook

from cluster.cli.console.output import Output
from cluster.cli.integrations.webhooks import COLUMNS, DELIVERY_COLUMNS, _delivery, _row, _settings
from tests.harness.cli_node import CommandResult, run, running_node
from tests.harness.servers.receiver import Receiver, responding, running_receiver
from tests.harness.waiting import until_sync
from tremula.client.blocking import open_client
from tremula.errors import Malformed

OPENED = '[hooks.webhooks]\nopen_networks = ["127.0.0.0/8"]\n'


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[str]:
    """Run a single node."""
    with running_node(tmp_path, OPENED) as address:
        yield address


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    """Run a receiver that validates each request."""
    with running_receiver(responding(422, b"no such order")) as found:
        yield found


@pytest.mark.slow
def test_the_life_of_a_webhook(endpoint: str, receiver: Receiver, tmp_path: Path) -> None:
    """Create, test, show, change and delete. The secret is printed once, on its own."""
    (tmp_path / "token").write_text("sesame\n")

    def ask(*arguments: str, code: int = 0) -> CommandResult:
        ran = run("webhook", *arguments, "-e", endpoint)
        assert ran.code == code, ran.err
        assert "sesame" not in ran.out + ran.err
        return ran

    made = ask(
        "create", receiver.url, "--events", "orders.>", "--name", "shop",
        "--set", "headers.X-Key={token}", "--set", f"token=@{tmp_path / 'token'}",
    )  # fmt: skip
    secret = made.out.removesuffix("\n")
    assert "ep_shop" in made.err
    tried = ask("test", "ep_shop", "--payload", '{"id": 7}', "--json", code=1)
    found = json.loads(tried.out)
    assert (found["status"], found["topic"]) == (422, "orders.test")
    (request,) = receiver.received
    assert Webhook(secret).verify(request.body, request.headers)["data"] == {"id": 7}
    assert request.headers["x-key"] == "sesame"
    assert found["request"]["headers"]["X-Key"] == "{token}"
    assert "no such order" in ask("test", "ep_shop", code=1).out
    assert ask("disable", "ep_shop", "--reason", "moving").out == "disabled: ep_shop\n"
    assert "disabled: moving" in ask("show", "ep_shop").out
    assert ask("enable", "ep_shop").out == "enabled: ep_shop\n"
    ask("update", "ep_shop", "--set", "timeout=3s", "--set", "headers=")
    (row,) = ask("list", "--json").json["webhooks"]
    assert row["definition"] == {"url": receiver.url, "pattern": "orders.>", "timeout_ms": 3_000}
    assert ask("rotate", "ep_shop").out.strip() != secret
    assert secret not in ask("show", "ep_shop", "--json").out
    assert ask("delete", "ep_shop").out == "deleted: ep_shop\n"
    assert "unknown_webhook" in ask("show", "ep_shop", code=1).err


@pytest.mark.parametrize(
    ("setting", "expected_text"),
    [
        ("timout=3s", 'did you mean "timeout"'),
        ("token_file=/etc/hostname", 'did you mean "token"'),
        ("secret=password", "a secret has from 16 to 64 bytes"),
        ('body={"key": "{evnt.key}"}', "there is no {evnt.key}"),
        ("name=other", "the cluster sets this key itself"),
        ("timeout=soon", "timeout"),
        ("queue=mail", "only a handler in a configuration file can use jobs"),
    ],
)
def test_a_wrong_setting_makes_no_webhook(endpoint: str, setting: str, expected_text: str) -> None:
    """The error names the setting and suggests a correction."""
    url = "http://127.0.0.1:9/hook"
    ran = run("webhook", "create", url, "--events", "orders.>", "--set", setting, "-e", endpoint)
    assert ran.code == 1
    assert expected_text in ran.err
    assert run("webhook", "list", "--json", "-e", endpoint).json == {"webhooks": []}


def test_settings_are_toml_or_plain_strings() -> None:
    """Unambiguous strings need no quotes."""
    given = ["timeout=5s", "batch_max=10", "form=cloudevents", "retry_pauses=['1s']", "filter="]
    assert _settings([*given, "headers.X-A=1", "headers.X-B=b"]) == {
        "timeout": "5s", "batch_max": 10, "form": "cloudevents", "retry_pauses": ["1s"],
        "filter": None, "headers": {"X-A": "1", "X-B": "b"},
    }  # fmt: skip


def test_a_terminal_gets_no_line_that_is_too_long(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Long URLs, reasons and errors are truncated unless `--wide` is given."""
    monkeypatch.setenv("COLUMNS", "80")
    out = Output(as_json=False)
    out.is_interactive = True
    long = "http://a.example/" + "a" * 2_000
    webhook = {
        "webhook": "ep_shop", "events": "orders.>", "enabled": False, "last": None,
        "dead_letters": 0, "url": long, "disabled_reason": long,
    }  # fmt: skip
    attempt = {
        "revision": 1, "attempt": 1, "duration_ms": 3, "started_ms": 0, "error": long, "number": 1,
        "url": long, "headers": {"x-long": long},
    }  # fmt: skip
    answered = {**attempt, "error": None, "url": "http://a"}
    for columns, row, found in (
        (COLUMNS, _row, webhook),
        (DELIVERY_COLUMNS, _delivery, attempt),
        (DELIVERY_COLUMNS, _delivery, answered),
    ):
        out.table(columns, [row(found, wide=False)], wide=False)
        shown = capsys.readouterr().out
        assert max(map(len, shown.splitlines())) <= 80
        out.table(columns, [row(found, wide=True)], wide=True)
        assert long in capsys.readouterr().out


@pytest.mark.slow
def test_a_long_disabled_webhook_reports_its_gap(tmp_path: Path) -> None:
    """`show`, `doctor` and `enable` report it, and the remaining event is delivered."""
    settings = f"{OPENED}[limits.hooks]\ndisabled_retention = '100ms'\n"
    with running_node(tmp_path, settings) as endpoint, running_receiver() as receiver:

        def cli(*arguments: str) -> CommandResult:
            return run(*arguments, "-e", endpoint)

        cli("webhook", "create", receiver.url, "--events", "orders.>", "--name", "shop")
        cli("webhook", "disable", "ep_shop")
        for payload in ("1", "2"):
            cli("pub", "orders.paid", payload)
        assert cli("retention", "set", "orders.>", "--max-events", "1").code == 0
        until_sync(lambda: json.loads(cli("webhook", "show", "ep_shop", "--json").out)["gap"])
        assert "retention deleted" in cli("webhook", "show", "ep_shop").out
        assert "long-disabled webhooks: ep_shop" in cli("doctor").out
        assert "retention deleted" in cli("webhook", "enable", "ep_shop").err
        assert json.loads(until_sync(lambda: receiver.received)[0].body)["data"] == 2


@pytest.mark.slow
def test_an_update_changes_only_the_named_fields(endpoint: str) -> None:
    """Header names match in any case, and labels only exactly."""

    def update(*settings: str) -> dict[str, object]:
        options = [word for each in settings for word in ("--set", each)]
        ran = run("webhook", "update", "o", *options, "--json", "-e", endpoint)
        assert ran.code == 0, ran.err
        return dict(ran.json["definition"])

    url = "http://127.0.0.1:9/"
    run("webhook", "create", url, "--events", "a.>", "--name", "o", "-e", endpoint)
    for settings, headers in (
        (["headers.X-Key=k", "headers.X-B=2"], {"X-Key": "k", "X-B": "2"}),
        (["headers.X-C=3"], {"X-Key": "k", "X-B": "2", "X-C": "3"}),
        (["headers.x-b=two", "headers.x-c=", "headers.X-None="], {"X-Key": "k", "x-b": "two"}),
        (["timeout=3s"], {"X-Key": "k", "x-b": "two"}),
        (["headers={A='1', B=''}"], {"A": "1", "B": ""}),
        (["headers=", "headers.C=3"], {"C": "3"}),
        (["headers={}"], None),
        (["headers.D=4"], {"D": "4"}),
        (["headers.D="], None),
    ):
        assert update(*settings).get("headers") == headers
    update("scope=selector", "selector.example.com/zone=a")
    labels = update("selector.Disk=1", "selector.disk=2")["selector"]
    assert labels == {"example.com/zone": "a", "Disk": "1", "disk": "2"}
    with open_client(endpoint) as client:
        for table, replace in (({"A": 1}, []), ({"A": "1"}, ["header"]), ({"Host": "a"}, [])):
            with pytest.raises(Malformed):
                client.webhooks.update("o", {"headers": table}, replace=replace)
        for name in "AB":  # as the gateway sends it
            found = client.request("webhook.update", ["o", {"headers": {name: "1"}}, None])
    assert found["definition"]["headers"] == {"A": "1", "B": "1"}
