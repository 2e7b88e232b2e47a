"""Tests for daily write quotas."""

import json
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine import operations
from cluster.core.machine.access.quota_table import DAY_MS
from cluster.core.machine.operations import EACH
from tests.cluster.core.machine.access.quotas import CI, HASH, limited, used
from tests.harness.cli_node import run, running_node
from tests.harness.entries import Driver
from tests.harness.gateways import TIMEOUT_S, gateway_process
from tests.harness.ports import free_port_numbers
from tests.rejections import code
from tremula.client import ClientOptions
from tremula.client.blocking import open_client
from tremula.errors import QuotaExceeded, Rejected

PAYLOAD = bytes(1_000)
PUT = ["put", "k", PAYLOAD]
WRITES: dict[str, list[Any]] = {
    "put": ["k", PAYLOAD],
    "batch": [[PUT]],
    "txn": [[], [PUT], [PUT, PUT]],
    "publish": ["t", None, PAYLOAD],
    "publish_batch": [[["t", None, PAYLOAD]]],
    "publish_later": ["t", None, PAYLOAD, None, None, None, 5_000],
    "emit": ["t", None, PAYLOAD, None, None, None, 5_000],
    "job.submit": ["mail", "send", PAYLOAD],
    "lock.acquire": ["lock/1", PAYLOAD, 5_000],
    "veto.override": ["why", "put", ["k", PAYLOAD]],
}


@pytest.mark.parametrize("name", WRITES)
def test_a_write_is_charged_once_and_refused_without_a_trace(name: str) -> None:
    """Others are not affected, and the next day has a new quota."""
    driver = limited(2_200)
    assert code(driver.do(name, *WRITES[name], actor=CI)) is None
    assert 1_128 < used(driver) < (2_200 if name == "lock.acquire" else 1_400)  # it has two events
    rows = driver.rows()
    assert code(driver.do(name, *WRITES[name], actor=CI)) == "quota_exceeded"
    assert driver.rows() == rows
    assert code(driver.do("put", "k", PAYLOAD, actor="ci")) is None
    driver.wall_ms += DAY_MS
    assert code(driver.do("put", "k", PAYLOAD, actor=CI)) is None


def test_retries_and_removals_work_when_it_is_used_up() -> None:
    """They are not charged, and neither is a write that fails or is not taken."""
    driver = limited(2_000)
    session = driver.do("session.open", actor=CI)
    event = ["t", None, PAYLOAD, None, None, {"message_id": "m"}]
    revision = driver.do("publish", *event, client=session, seq=1, actor=CI)
    driver.do("put", "k", b"")
    before = used(driver)
    assert driver.do("publish", *event, client=session, seq=1, actor=CI) == revision
    assert driver.do("publish", *event, actor=CI) == revision
    assert code(driver.do("put", "k", b"", None, 999, actor=CI)) == "revision_mismatch"
    assert driver.do("txn", [], [["delete", "k"]], [PUT], actor=CI)[0] is True
    assert code(driver.do("delete", "k", actor=CI)) is None
    assert used(driver) == before


def test_each_request_of_a_series_pays_the_overhead() -> None:
    """Empty events cannot fill the disk."""
    driver = limited(1_000)
    session = driver.do("session.open", actor=CI)
    calls = [["t", None, b"", None, None]] * 20
    (results,) = driver.entry(operations.pack(session, 1, EACH, ["publish", calls], CI)).results
    assert list(map(code, results)) == [None] * 7 + ["quota_exceeded"] * 13


def test_effects_are_refused_with_their_acknowledgement() -> None:
    """The event does not become a dead letter, and a plain acknowledgement works."""
    driver = limited(2_000)
    driver.do("group.define", "g", "t", 1, "earliest", 1, {"mode": "competing"})
    first, second = (driver.do("publish", "t", None, b"") for _ in range(2))
    driver.do("group.join", "g", "m", 60_000)
    token = driver.do("group.fetch", "g", "m", 2, 1_000)[0]

    def settle(revision: int, *effects: Any) -> object:
        units = [[revision, list(effects)]] if effects else []
        return driver.do(
            "group.settle", "g", "m", [[revision, token, "ack", None]], units, actor=CI
        )

    assert settle(first, ["put", ["k", PAYLOAD]]) == []
    assert 1_128 < used(driver) < 1_400
    assert code(settle(second, ["put", ["k", PAYLOAD]])) == "quota_exceeded"
    assert settle(second) == []


def test_schedules_and_replays_are_charged_to_their_author() -> None:
    """A manual run is charged to the caller, and a replay is cancelled when the quota ends."""
    driver = limited(3_000)
    definition = {"effects": [["put", ["k", PAYLOAD]]]}
    driver.do("schedule.define", "theirs", definition, 1, 1, actor="admin")
    driver.do("schedule.define", "own", definition, 1, 1, actor=CI)
    driver.do("schedule.fire", [["own", 1, 1, 0, 2, 2, None]], actor="system")
    assert used(driver) > 2_256
    revision = driver.machine.revision
    driver.do("schedule.fire", [["own", 2, 2, 0, 3, 3, None]], actor="system")
    assert code(driver.do("schedule.act", "theirs", [5], actor=CI)) == "quota_exceeded"
    assert driver.machine.revision == revision
    driver.do("group.define", "g", "t", 1, "earliest", 1)
    first, _ = driver.do("publish_batch", [["t", None, b""]] * 10)
    replay = driver.do("replay.start", "g", first, actor=CI)
    assert driver.do("replay.step", replay, 100, actor="system") == 0
    assert driver.connection.execute("SELECT state FROM replays").get == "cancelled"
    message, fields = driver.machine.warnings[-1]
    assert "quota is used up" in message
    assert fields == {"replay": replay, "group": "g", "next_revision": first}


def test_an_admin_with_a_quota_cannot_escape_it(tmp_path: Path) -> None:
    """Neither a rotation, a restart nor another token helps."""
    driver = limited(2_000, tmp_path / "state.db")
    driver.do("access.create", "other", "id2", HASH, ["admin"], [], 0)
    driver.do("put", "k", PAYLOAD, actor=CI)
    assert driver.do("access.rotate", "ci", "id", b"n" * 32, 0, actor=CI) is True
    driver.reopen()
    assert code(driver.do("put", "k", PAYLOAD, actor=CI)) == "quota_exceeded"
    for call in (
        ("access.create", "new", "id3", HASH, ["admin"], [], 0),
        ("access.change", "ci", None, None, None, 0),
        ("access.rotate", "other", "id2", b"n" * 32, 0),
        ("certificate_role.set", "reader"),
    ):
        assert code(driver.do(*call, actor=CI)) == "quota_restricted"
    assert driver.do("access.change", "ci", None, None, None, 0, actor="token:other") is True
    assert code(driver.do("put", "k", PAYLOAD, actor=CI)) is None


def test_a_certificate_can_have_a_quota_unless_it_is_named_like_the_cluster() -> None:
    """Older entry versions have no quotas."""
    driver = Driver()
    driver.do("access.create", "anna", None, None, ["admin"], [], 0, 100)
    error = Rejected.of(driver.do("put", "k", b"", actor="anna"))
    assert isinstance(error, QuotaExceeded)
    assert (error.principal, error.quota_bytes, error.reset_ms) == ("anna", 100, DAY_MS)
    assert (
        code(driver.do("access.create", "system", None, None, ["admin"], [], 0, 1)) == "malformed"
    )
    older = Driver(version=9)
    assert code(older.do("access.create", "ci", "id", HASH, ["admin"], [], 0, 1)) == "malformed"


@pytest.mark.slow
def test_http_says_when_to_retry(tmp_path: Path) -> None:
    """The quota is set with the command, and shown by it and by the API."""
    (port,) = free_port_numbers(1)
    with running_node(tmp_path) as endpoint, gateway_process(endpoint, f"127.0.0.1:{port}"):
        created = run("token", "create", "ci", "--role", "admin", "--quota", "1KiB", "-e", endpoint)
        token = created.out.strip()
        with (
            open_client(endpoint, options=ClientOptions(token=token)) as client,
            pytest.raises(QuotaExceeded),
        ):
            client.put("k", PAYLOAD)
        http = HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
        headers = {"Authorization": f"Bearer {token}"}
        http.request("PUT", "/api/v1/kv/k", PAYLOAD, headers)
        response = http.getresponse()
        assert (response.status, json.load(response)["code"]) == (429, "quota_exceeded")
        assert 1 <= int(response.headers["Retry-After"]) <= 86_400
        http.request("GET", "/api/v1/tokens/ci", None, headers)
        assert json.load(http.getresponse())["quota_bytes"] == 1_024
        http.close()
        shown = run("token", "show", "ci", "-e", endpoint, environment={"TREMULA_TOKEN": token})
        assert "1.0 KiB per day, 0 B used" in shown.out


def test_a_worker_completes_jobs_until_a_result_does_not_fit(tmp_path: Path) -> None:
    """It gets the error, and the job is neither completed nor dead."""
    with running_node(tmp_path) as endpoint:
        with open_client(endpoint) as admin:
            for _ in range(2):
                admin.request("job.submit", ["mail", "send", b""])
            token = admin.tokens.create("ci", roles=["developer"], quota_bytes=1)["token"]
        with open_client(endpoint, options=ClientOptions(token=token)) as client:
            jobs = iter(client.jobs("mail"))
            next(jobs).complete("sent")
            job = next(jobs)
            with pytest.raises(QuotaExceeded):
                job.complete(PAYLOAD)
            assert client.request("job.show", ["mail", job.id])["state"] in ("ready", "running")


@pytest.mark.parametrize("version", [10, 11])
def test_a_value_that_a_put_keeps_is_charged(version: int) -> None:
    """The key history copies it, even if the event has only its hash."""
    driver = Driver(version=version)
    driver.do("access.create", "ci", "id", HASH, ["admin"], [], 0, 1_500)
    driver.do("etcd.declare", "a", "http://127.0.0.1:2379")
    driver.do("capture.set", "k", "hash")
    driver.do("put", "k", PAYLOAD)
    keep = ["put", b"k", None, 0, False]
    codes = [code(driver.do("etcd.txn", [], [keep], actor=CI)) for _ in range(2)]
    assert codes == [None, "quota_exceeded" if version == 11 else None]
