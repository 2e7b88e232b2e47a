"""Tokens and roles from the command line and from programs, against a real node."""

import pytest

from cluster.core.machine.access.secrets import parse_token
from tests.harness.cli_node import CommandResult, run, run_at
from tremula.client import ClientOptions, blocking
from tremula.errors import Malformed


def test_the_secret_stands_alone_on_standard_output(endpoint: str) -> None:
    """A script can capture it. Notes go to standard error."""
    made = run_at(endpoint, "token", "create", "ci", "--grant", "keys.read:app")
    assert made.code == 0, made.err
    assert parse_token(made.out.removesuffix("\n")) is not None
    assert "cannot be shown again" in made.err
    assert "use keys.read:app/" in made.err
    assert "operator-token" in made.err


def test_a_token_for_one_schedule(endpoint: str) -> None:
    """It sees the schedule without the nodes' details, and learns how to get a missing grant."""
    assert run_at(endpoint, "schedule", "add", "nightly", "@daily", "--publish", "due").code == 0
    token = run_at(endpoint, "token", "create", "web", "--grant", "schedules.read:nightly").out
    environment = {"TREMULA_TOKEN": token.strip()}
    shown = run("schedule", "show", "nightly", "-e", endpoint, environment=environment)
    assert "time-zone data  -\n" in shown.out
    listed = run("schedule", "list", "-e", endpoint, environment=environment)
    assert "lacks the grant schedules.read:*" in listed.err
    assert "`cluster token change NAME --grant ...` replaces all" in listed.err


@pytest.mark.slow
def test_the_life_of_a_token(endpoint: str) -> None:
    """An administrator creates, shows, changes, rotates and revokes it."""
    admin = run_at(endpoint, "token", "create", "anna", "--role", "admin", "--expires", "never").out

    def ask(*arguments: str) -> CommandResult:
        ran = run(*arguments, "-e", endpoint, environment={"TREMULA_TOKEN": admin.strip()})
        assert ran.code == 0, ran.err
        return ran

    assert ask("role", "set", "deploys", "--grant", "keys.write:app/").out == "set: deploys\n"
    create = ("token", "create", "ci", "--grant", "observe", "--role", "deploys", "--json")
    made = ask(*create).json
    assert (made["is_first"], made["state"], made["roles"]) == (False, "valid", ["deploys"])
    rotated = ask("token", "rotate", "ci", "--overlap", "1h", "--json").json
    before, after = parse_token(made["token"]), parse_token(rotated["token"])
    assert before is not None
    assert after is not None
    assert before.id == after.id
    assert before.hash != after.hash
    assert ask("token", "change", "ci", "--grant", "keys.read:app/").out == "changed: ci\n"
    shown = ask("token", "show", "ci").out
    assert "grants            keys.read:app/\n" in shown
    assert "roles             deploys\n" in shown
    assert ask("token", "revoke", "ci").out == "revoked: ci\n"
    assert ask("token", "revoke", "ci").out == "already revoked: ci\n"
    listed = ask("token", "list", "--json").json["tokens"]
    assert [(each["name"], each["state"]) for each in listed] == [
        ("anna", "valid"),
        ("ci", "revoked"),
    ]
    assert not {"secret_hash", "hash", "identity"} & listed[0].keys()
    roles = [row.split("\t")[0] for row in ask("role", "list").out.splitlines()]
    assert roles == ["name", "admin", "reader", "developer", "deploys"]
    assert ask("role", "remove", "deploys").out == "removed: deploys\n"


def test_tokens_from_a_program(endpoint: str) -> None:
    """Every command has a client method, and a token authenticates a program."""
    with blocking.open_client(endpoint) as client:
        first = client.tokens.create("anna", roles=["admin"], expires="never")
        assert first["is_first"]
    options = ClientOptions(token=first["token"])
    with blocking.open_client(endpoint, options=options) as client:
        tokens = client.tokens
        assert tokens.set_role("deploys", ["keys.write:app/"])
        tokens.create("ci", ["observe"])
        tokens.change("ci", roles=["deploys"])
        assert tokens.info("ci")["grants"] == ["observe"], "what is not named stays"
        assert tokens.rotate("ci", overlap="0s")["old_secret_until_ms"] is None
        assert (tokens.revoke("ci"), tokens.revoke("ci")) == (True, False)
        assert [known["state"] for known in tokens.list()] == ["valid", "revoked"]
        tokens.remove_role("deploys")
        assert [role["name"] for role in tokens.roles()] == ["admin", "reader", "developer"]
        with pytest.raises(Malformed, match="never"):
            tokens.create("x", ["observe"], expires="0s")


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("token", "create", "x"), "--grant"),
        (("token", "create", "x", "--grant", "key.read:a/"), 'did you mean "keys.read"?'),
        (("token", "create", "x", "--grant", "keys.read"), "keys.read:app/"),
        (("token", "create", "x", "--role", "admn"), 'did you mean "admin"?'),
        (("token", "create", "x", "--role", "admin", "--expires", "0s"), "never"),
        (("token", "show", "x"), "`cluster token list` shows all"),
        (("role", "set", "admin", "--grant", "observe"), "take another name"),
    ],
)
def test_invalid_arguments_are_reported(
    endpoint: str, arguments: tuple[str, ...], expected_text: str
) -> None:
    """The error has a suggestion, and nothing is created."""
    refused = run_at(endpoint, *arguments)
    assert refused.code != 0
    assert expected_text in " ".join(refused.err.split())
    assert run_at(endpoint, "token", "list", "--json").json["tokens"] == []


def test_a_certificate_gets_rights_of_its_own(endpoint: str) -> None:
    """There is no secret to print."""
    made = run_at(endpoint, "token", "create", "web", "--role", "reader", "--for-certificate")
    assert made.code == 0
    assert made.out == ""
    assert "the certificate web now has exactly these permissions" in made.err
