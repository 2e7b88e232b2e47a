"""The pause that a receiver requests is shown with its cause and its end, and commands end it."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.cli_node import run_at, running_node
from tests.harness.servers.receiver import Receiver, responding, running_receiver
from tests.harness.waiting import until_sync
from tremula.client.blocking import open_client

pytestmark = pytest.mark.slow
OPENED = '[hooks.webhooks]\nopen_networks = ["127.0.0.0/8"]\n'
HOUR_MS = 3_600_000


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[str]:
    with running_node(tmp_path, OPENED) as address:
        yield address


@pytest.fixture
def client(endpoint: str) -> Iterator[Any]:
    with open_client(endpoint) as opened:
        yield opened


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    """Run a receiver that requests a pause of an hour, and then accepts everything."""
    with running_receiver(responding(429, Retry_After="3600"), responding(204)) as found:
        yield found


def _pause(client: Any, receiver: Receiver, **settings: Any) -> list[int]:
    """Return an event that has got `Retry-After`, and one that waits for the pause."""
    client.webhooks.create(receiver.url, "shop.>", settings, name="s")
    failed = client.publish("shop.paid", b"1", key="first")
    until_sync(lambda: "retrying" in str(client.hooks.explain(failed)))
    waiting = client.publish("shop.paid", b"2", key="second")
    until_sync(lambda: "breaker is open" in str(client.hooks.explain(waiting)))
    return [failed, waiting]


@pytest.mark.parametrize("settings", [{}, {"scope": "leader"}], ids=["on demand", "resident"])
@pytest.mark.parametrize("command", ["update", "enable"])
def test_a_command_ends_the_pause(
    client: Any, receiver: Receiver, command: str, settings: dict[str, str]
) -> None:
    """The event that has failed does not wait for `Retry-After` either."""
    _pause(client, receiver, **settings)
    if command == "update":
        client.webhooks.update("ep_s", url=f"{receiver.url}/new")
    else:
        client.webhooks.disable("ep_s")
        client.webhooks.enable("ep_s")
    until_sync(lambda: len(receiver.received) == 3)


def test_the_pause_is_shown_until_it_ends(endpoint: str, client: Any, receiver: Receiver) -> None:
    """The commands that do not end it say so."""
    for revision in _pause(client, receiver):
        explained = run_at(endpoint, "hook", "explain", str(revision), "--json").out
        assert "its receiver has requested a pause" in explained
        assert "too many attempts" not in explained
    until_sync(lambda: client.webhooks.info("ep_s").get("pause"))
    shown = client.webhooks.info("ep_s")
    pause = shown["pause"]
    assert (shown["enabled"], pause["cause"], pause["nodes"]) == (True, "requested", ["solo"])
    assert pause["until_ms"] - shown["created_ms"] > HOUR_MS // 2
    handler = client.hooks.info("ep_s")
    assert (handler["state"], handler["pause"]) == ("enabled", pause)
    assert "has requested a pause" in run_at(endpoint, "webhook", "show", "ep_s").err
    for command in (["enable"], ["update", "--set", "timeout=3s"], ["recover", "--since", "1h"]):
        assert "is paused until" in run_at(endpoint, "webhook", *command, "ep_s").err
    assert len(receiver.received) == 1
    moved = run_at(endpoint, "webhook", "update", "ep_s", "--url", f"{receiver.url}/new")
    assert "paused" not in moved.err + run_at(endpoint, "webhook", "show", "ep_s").err
