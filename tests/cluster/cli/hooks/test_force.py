"""Commands that would drop waiting events or double a result say how many, and need `--force`."""

import pytest

from tests.harness.cli_node import run_at
from tests.harness.waiting import until_sync
from tremula import Change, HookContext, hook, open_client

pytestmark = pytest.mark.slow


@hook("orders")
def ship(context: HookContext) -> None:
    if context.event.payload == b"bad":
        raise ConnectionError("the database is down")


@hook(keys="accounts/")
def total(context: HookContext, change: Change[bytes]) -> None:
    context.log.debug(f"it was {change.old!r}")


def refusal(endpoint: str, *command: str) -> str:
    result = run_at(endpoint, *command)
    assert result.code == 1
    assert "force" in result.err
    return " ".join(result.err.split())


def test_waiting_events_are_not_dropped(endpoint: str) -> None:
    """A move back repeats the effects of a handler, but is the purpose of other groups' seeks."""
    with open_client(endpoint) as client:
        with client.hook_worker(ship):
            client.wait_handled("ship", client.publish("orders", b"handled"))
        client.group("g").create("orders")
        _, second, _ = (client.publish("orders", b"waits") for _ in range(3))
    assert "3 of its events" in refusal(endpoint, "hook", "forget", "ship")
    assert "3 events" in refusal(endpoint, "group", "delete", "g")
    assert "1 event " in refusal(endpoint, "group", "seek", "g", str(second))
    assert run_at(endpoint, "group", "seek", "g", "earliest").code == 0
    assert "back over 1 event" in refusal(endpoint, "group", "seek", "hook.ship", "earliest")
    run_at(endpoint, "hook", "disable", "ship")
    assert "3 events" in refusal(endpoint, "hook", "enable", "ship", "--from", "latest")
    for command in (("hook", "forget", "ship"), ("group", "delete", "g")):
        assert run_at(endpoint, *command, "--force").code == 0


def test_a_resync_does_not_double_a_total(endpoint: str) -> None:
    """The hook reads previous values, and has no `on_reset`."""
    with open_client(endpoint) as client, client.hook_worker(total):
        for key in ("accounts/a", "accounts/b"):
            client.wait_handled("total", client.put(key, b"21"))
        assert "2 keys twice" in refusal(endpoint, "hook", "resync", "total")
        assert run_at(endpoint, "hook", "resync", "total", "--force").code == 0


def test_an_operator_sees_a_held_key_and_frees_it(endpoint: str) -> None:
    """`--wait-for` has the error, and `give-up` says what has become of each event."""
    with open_client(endpoint) as client, client.hook_worker(ship):
        held = client.publish("orders", b"bad", key="a")
        words = "pub orders later --key a --wait-for ship --timeout 2s"
        assert "the database is down" in " ".join(run_at(endpoint, *words.split()).err.split())
        until_sync(
            lambda: f"give-up ship {held}" in " ".join(run_at(endpoint, "doctor").out.split())
        )
        assert run_at(endpoint, "hook", "retry", "ship").code == 0
        given_up = run_at(endpoint, "hook", "give-up", "ship", str(held), "--json")
        assert (given_up.code, given_up.json["dead_letters"]) == (0, [held])
        again = run_at(endpoint, "hook", "give-up", "ship", str(held), "999999")
        assert f"has finished, or does not get: {held}, 999999" in " ".join(again.err.split())
