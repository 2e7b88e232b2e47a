"""Connection settings from the environment, and tokens that are renewed."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

import tremula
from cluster.core.access.operator_token import read_token
from tests.harness.cli_node import run, running_node
from tests.harness.waiting import TIMEOUT_S
from tremula import Client, ClientOptions, Unauthorized, open_client
from tremula.client.connection import connector, environment
from tremula.client.connection.connector import LOCAL_ENDPOINTS, parse_endpoints
from tremula.client.connection.environment import DEFAULT_ENDPOINTS, resolve_settings
from tremula.client.connection.token_source import TokenSource


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Client]]:
    """Run a node that requires tokens, and yield its endpoint and an administrator's client."""
    folder = tmp_path_factory.mktemp("node")
    with running_node(folder) as endpoint:
        options = ClientOptions(token=read_token(folder / "data"))
        with open_client(endpoint, options=options) as admin:
            admin.tokens.create("first", roles=["admin"])
            yield endpoint, admin


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("TREMULA_")]:
        monkeypatch.delenv(name)


def new_token(admin: Client, name: str) -> str:
    """Create a token and return its secret."""
    return str(admin.tokens.create(name, roles=["admin"])["token"])


def test_every_client_reads_the_variables_of_the_cli(
    node: tuple[str, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same variables serve all three clients and the CLI, but not explicit endpoints."""
    endpoint, admin = node
    monkeypatch.setenv("TREMULA_ENDPOINTS", f" {endpoint}, ")
    monkeypatch.setenv("TREMULA_TOKEN", new_token(admin, "shop"))
    monkeypatch.setenv("TREMULA_TOKEN_FILE", "")

    async def whoami(open_async: object) -> str:
        async with open_async() as client:
            return (await client.request("whoami"))["principal"]

    with open_client() as client:
        assert client.request("whoami")["principal"] == "token:shop"
    assert asyncio.run(whoami(tremula.open_asyncio_client)) == "token:shop"
    assert trio.run(whoami, tremula.open_trio_client) == "token:shop"
    assert run("kv", "put", "k", "v").code == 0
    with open_client(endpoint) as client, pytest.raises(Unauthorized, match="is required"):
        client.get("k")


def test_arguments_take_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An argument overrides its variable, and a token file overrides a token."""
    local = parse_endpoints(LOCAL_ENDPOINTS)
    assert resolve_settings(DEFAULT_ENDPOINTS, None, None) == (local, None, ClientOptions())
    file = tmp_path / "token"
    file.write_text("from-file\n")
    variables = {"ENDPOINTS": "a:1", "TOKEN": "t", "TOKEN_FILE": file, "TIMEOUT": "2"}
    for name, value in variables.items():
        monkeypatch.setenv(f"TREMULA_{name}", str(value))
    from_variables = ClientOptions(token_file=file, timeout="2s")
    assert resolve_settings(None, None, None) == ([("a", 1)], None, from_variables)
    own = ClientOptions(token="mine")
    assert resolve_settings(None, None, own).options == own
    assert resolve_settings(LOCAL_ENDPOINTS, None, None) == (local, None, ClientOptions())


@pytest.mark.parametrize("name", ["ENDPOINTS", "TOKEN_FILE", "TIMEOUT", "CERTIFICATE", "KEY", "CA"])
def test_invalid_variable_is_reported(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Opening fails at once, and names the variable or the file."""
    monkeypatch.setenv(f"TREMULA_{name}", "no such:thing")
    with pytest.raises((ValueError, tremula.CertificateError), match=f"{name}|no such:thing"):
        open_client()


def test_token_from_a_pipe_is_read_once() -> None:
    """`--token-file <(command)` works although a second read would find nothing."""
    reading, writing = os.pipe()
    os.write(writing, b"secret\n")
    os.close(writing)
    options = environment.with_token(ClientOptions(), Path(f"/dev/fd/{reading}"))
    os.close(reading)
    assert options == ClientOptions(token="secret")


@pytest.mark.parametrize("source", ["file", "function"])
def test_subscription_continues_with_a_renewed_token(
    node: tuple[str, Client], tmp_path: Path, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The new token is used even if it appears just after the old one became invalid."""
    monkeypatch.setattr(connector, "RENEWAL_GRACE_S", TIMEOUT_S)
    endpoint, admin = node
    file = tmp_path / "token"
    file.write_text(new_token(admin, f"old-{source}"))
    options = ClientOptions(
        **{"token_file": file} if source == "file" else {"token": file.read_text}
    )
    with open_client(endpoint, options=options) as client:
        events = client.subscribe(source, admin.publish(source, "1"))
        assert next(events).content() == 1
        file.write_text("")  # a renewal that is not atomic
        admin.tokens.revoke(f"old-{source}")
        admin.publish(source, "2")
        file.write_text(new_token(admin, f"new-{source}"))
        assert next(events).content() == 2
        assert client.request("whoami")["principal"] == f"token:new-{source}"


def test_token_that_is_not_renewed_ends_the_subscription(
    node: tuple[str, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client does not wait forever for a renewal."""
    monkeypatch.setattr(connector, "RENEWAL_GRACE_S", 0.05)
    endpoint, admin = node
    token = new_token(admin, "stale")
    with open_client(endpoint, options=ClientOptions(token=lambda: token)) as client:
        client.get("k")
        events = client.subscribe("nothing")
        admin.tokens.revoke("stale")
        with pytest.raises(Unauthorized, match="revoked"):
            next(events)


async def test_failed_renewal(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """It is an error without an earlier token. With one, it is logged once."""
    file = tmp_path / "token"
    options = ClientOptions(token_file=file)
    async with tremula.open_trio_client("127.0.0.1:1", options=options) as client:
        with pytest.raises(Unauthorized, match="No such file"):
            await client.get("k")
    source = TokenSource(options)
    file.write_text("first")
    assert await source.current() == "first"
    file.unlink()
    assert [await source.current(), await source.current()] == ["first", "first"]
    assert len(caplog.records) == 1
