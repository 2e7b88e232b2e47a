"""The relay between real databases and a real node."""

import json
from pathlib import Path
from threading import Event, Thread

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

from cluster.cli.app import app
from tests.harness.outbox import (
    RELAY_GRANTS,
    Node,
    commit,
    contents,
    crash_before_deleting,
    drain,
    elected,
    events,
    execute,
    only_postgres,
    only_servers,
    only_sqlite,
    refused,
    status,
    transaction,
)
from tests.harness.paths import ROOT
from tests.harness.ports import HOST, free_port_numbers
from tests.harness.waiting import until_sync
from tremula import (
    Client,
    LockLost,
    QuotaExceeded,
    Vetoed,
    effects,
    outbox,
    publish,
    put,
)
from tremula.limits.keys import LEASE_KEYS_MAX, MIB, OUTBOX_BATCH_ROWS_MAX
from tremula.limits.workflows import SIGNALS_MAX
from tremula.outbox.connections import insert
from tremula.outbox.table import RelayTable
from tremula.outbox.term import Replaced

MORE_THAN_A_BATCH = OUTBOX_BATCH_ROWS_MAX + 100
REFUSED = put("missing", "", expected_revision=1)


@pytest.mark.slow
def test_committed_rows_arrive_in_order_and_are_deleted(
    client: Client, url: str, topic: str
) -> None:
    """Several batches, with binary, escaped and large payloads."""
    with transaction(url) as connection:
        outbox.publish(connection, topic, "rolled back")
        connection.rollback()
    sent = [*range(1_100), "é😀\0 %s", b"\xff" * MIB, "\0" * MIB, "x" * 3_000, {"a": None}]
    commit(url, *(publish(topic, each, key="k") for each in sent))
    drain(client, url)
    assert [each.payload for each in events(client, topic)] == [
        publish(topic, each).arguments[2] for each in sent
    ]
    assert status(url) == (0, 0, 0)


@only_sqlite
def test_every_kind_of_effect_is_applied(client: Client, url: str, topic: str) -> None:
    """Each effect is an item of the fenced transaction."""
    client.put(f"{topic}/old", "1")
    request = client.request(*effects.emit(f"{topic}.request", ""))
    with transaction(url) as connection:
        outbox.put(connection, f"{topic}/new", b"\xff", ttl="1h")
        outbox.delete(connection, f"{topic}/old")
        outbox.increment(connection, f"{topic}/count", -2)
        outbox.submit(connection, topic, "send", {"to": "ann"}, priority="high", tags=["a"])
        outbox.emit(connection, topic, "now")
        outbox.publish_later(connection, topic, "later", delay="1ms")
        outbox.respond(connection, request, "yes")
    drain(client, url)
    assert refused(url) == []
    assert (client.get(f"{topic}/new").value, client.get(f"{topic}/old")) == (b"\xff", None)
    assert client.get(f"{topic}/count").value == b"-2"
    assert b"yes" in client.request("reply.wait", [request])
    with client.jobs(topic) as jobs:
        assert next(jobs).name == "send"
    until_sync(lambda: contents(client, topic) == ["now", "later"])


@pytest.mark.slow
@only_sqlite
def test_workflows_are_started_and_signalled(client: Client, url: str, topic: str) -> None:
    """A run with a full buffer postpones only its own signals."""
    with transaction(url) as connection:
        for run, signals in ("full", SIGNALS_MAX + 1), ("other", 1):
            outbox.start_workflow(connection, f"{topic}/order", id=run)
            for number in range(signals):
                outbox.signal_workflow(connection, f"{topic}/order", run, "paid", number)
    with elected(client, url) as (_, term):
        assert sum(term.deliver(Event())) == SIGNALS_MAX + 3
    assert [(row.id, row.error[:9]) for row in refused(url)] == [(SIGNALS_MAX + 2, "postponed")]


@pytest.mark.slow
@only_servers
def test_a_late_commit_is_not_skipped_and_blocks_nothing(
    client: Client, url: str, topic: str
) -> None:
    """An open transaction holds a low id while later rows are deleted and set aside."""
    commit(url, publish(topic, "first"))
    with transaction(url) as slow:
        outbox.publish(slow, topic, "late")
        commit(url, *(publish(topic, each) for each in range(50)), REFUSED)
        drain(client, url)
        assert contents(client, topic) == ["first", *range(50)]
    drain(client, url)
    assert contents(client, topic) == ["first", *range(50), "late"]


@pytest.mark.slow
def test_a_scan_during_a_request_repeats_no_row(
    client: Client, url: str, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The batch in flight may also be refused in part."""
    monkeypatch.setattr("tremula.outbox.term.OUTBOX_BATCH_ROWS_MAX", 3)
    monkeypatch.setattr("tremula.outbox.table.OUTBOX_SCAN_ROWS_MAX", 6)
    bad = (10, 19, 35)
    commit(url, *(REFUSED if each in bad else publish(topic, each) for each in range(50)))
    drain(client, url)
    assert contents(client, topic) == [each for each in range(50) if each not in bad]
    assert status(url) == (0, 0, len(bad))


@pytest.mark.slow
def test_rows_that_were_delivered_but_not_deleted_arrive_once(
    client: Client, url: str, topic: str
) -> None:
    """The next relay finds them in the receipt."""
    commit(url, *(publish(topic, each) for each in range(MORE_THAN_A_BATCH)))
    crash_before_deleting(client, url)
    drain(client, url)
    assert contents(client, topic) == [*range(MORE_THAN_A_BATCH)]


def test_a_receipt_does_not_match_a_reused_id(client: Client, url: str, topic: str) -> None:
    """The first row of a recreated table has the same id and the same effect."""
    commit(url, publish(topic, "same"))
    crash_before_deleting(client, url)
    execute(url, "DROP TABLE tremula_outbox")
    outbox.Table(url).create()
    commit(url, publish(topic, "same"))
    drain(client, url)
    assert contents(client, topic) == ["same", "same"]


@only_sqlite
def test_databases_have_separate_receipts(
    client: Client, url: str, topic: str, tmp_path: Path
) -> None:
    """They have separate elections too."""
    other = f"sqlite:///{tmp_path}/other.db"
    outbox.Table(other).create()
    commit(url, publish(topic, 1))
    commit(other, publish(topic, 2))
    crash_before_deleting(client, url)
    with elected(client, url):
        drain(client, other)
    drain(client, url)
    assert contents(client, topic) == [1, 2]


@pytest.mark.slow
def test_a_relay_that_wakes_after_its_term_changes_nothing(
    client: Client, url: str, topic: str
) -> None:
    """It can neither deliver rows, nor delete a reused id, nor set a row aside."""
    commit(url, *(publish(topic, each) for each in range(MORE_THAN_A_BATCH)))
    with elected(client, url) as (table, term):
        paused = term.deliver(Event())
        next(paused)
    drain(client, url)
    commit(url, publish(topic, "new"))
    execute(url, "UPDATE tremula_outbox SET id = 1")
    with table:
        with pytest.raises(Replaced):
            next(paused)  # sends its second batch, and deletes its first
        with pytest.raises(LockLost):
            next(term.deliver(Event()))
        with elected(client, url) as (current, _):
            table.mark(current.scan(), "stale")
    drain(client, url)
    assert contents(client, topic) == [*range(MORE_THAN_A_BATCH), "new"]


@pytest.mark.slow
def test_relays_take_over_and_survive_recreated_tables(
    client: Client, url: str, topic: str
) -> None:
    """One relay is active at a time, and follows the new name of the outbox."""
    with outbox.Relay(client, url) as first:
        until_sync(lambda: first.is_active)
        with outbox.Relay(client, url) as second:
            commit(url, publish(topic, 1))
            until_sync(lambda: first.delivered)
            assert not second.is_active
            first.stop()
            until_sync(lambda: second.is_active)
            for statement in outbox.drop_schema(outbox.Table(url).database.dialect):
                execute(url, statement)
            outbox.Table(url).create()
            commit(url, publish(topic, 2))
            until_sync(lambda: second.delivered)
    assert contents(client, topic) == [1, 2]


@pytest.mark.slow
@only_postgres
def test_a_trigger_fills_the_table_and_wakes_the_relay(
    client: Client, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guide's trigger works, and numbers keep their spelling."""
    guide = (ROOT / "docs/guides/outbox.md").read_text()
    execute(
        url, "CREATE TABLE orders (id int, total numeric)", guide.split("```sql")[1].split("```")[0]
    )
    monkeypatch.setattr("tremula.outbox.table.LISTEN_S", 3_600)
    with elected(client, url) as (table, _):
        table.listen()
        execute(url, "INSERT INTO orders VALUES (7, 10.50)")
        table.wait(is_idle=True)
    drain(client, url)
    (event,) = events(client, "orders.placed")
    assert (event.key, event.payload) == ("7", b'{"id":7,"total":10.50}')
    assert event.content() == {"id": 7, "total": 10.5}


BAD_ROWS = {
    "": "not valid JSON",
    "[" * 100_000: "not valid JSON",
    "[]": "must be an object",
    '{"publsh": {}}': "did you mean",
    '{"token.create": {}}': "no effect",
    '{"publish": {"topic": "a"}}': "payload is required",
    '{"publish": {"\\u0000\\ud800%s": 1}}': "unknown field",
    '{"publish": {"topic": "hooks.a", "payload": ""}}': "reserved",
    '{"publish": {"topic": [1.50], "payload": ""}}': "malformed",
    '{"publish": {"topic": "\\ud800", "payload": ""}}': "malformed",
    '{"publish": {"topic": %s, "payload": ""}}' % ("[" * 400 + "]" * 400): "nesting",
    '{"publish": {"topic": "a", "payload": 1, "payload_encoding": "base64"}}': "invalid payload",
    '{"put": {"key": "a", "value": "", "ttl_ms": 99999999999999999999999}}': "malformed",
    '{"publish":{"topic":"a","payload":"\\ud800"}}': "surrogates",
    '{"publish":{"topic":"a","payload":"1","payload":"2"}}': "twice",
    '{"put": {"key": "a", "value": "", "lease": 5}}': "invalid lease",
    '{"put": {"key": "a", "value": "", "expected_revision": 1}}': "revision_mismatch",
    json.dumps({"publish": {"topic": "a", "payload": "x" * (MIB + 1)}}): "send a reference",
    " " * (10 * MIB + 1): "outbox_row_bytes",
}


@pytest.mark.slow
def test_bad_rows_are_set_aside_and_block_nothing(client: Client, url: str, topic: str) -> None:
    """Each has its own reason, and the rows between them arrive in order."""
    with transaction(url) as connection:
        for number, row in enumerate(BAD_ROWS):
            insert(connection, "tremula_outbox (effect)", [row])
            outbox.publish(connection, topic, number)
    drain(client, url)
    assert contents(client, topic) == [*range(len(BAD_ROWS))]
    assert status(url) == (0, 0, len(BAD_ROWS))
    for row, reason in zip(refused(url), BAD_ROWS.values(), strict=True):
        assert reason in row.error


@pytest.mark.slow
def test_a_row_is_retried_after_a_grant_is_added(
    node: Node, client: Client, url: str, topic: str
) -> None:
    """The commands show the refused rows and return them to the backlog."""
    token = client.tokens.create(topic, RELAY_GRANTS)["token"]

    def cli(*words: str) -> dict:
        variables = {
            "DATABASE_URL": url,
            "TREMULA_ENDPOINTS": node.endpoint,
            "TREMULA_TOKEN": token,
        }
        result = CliRunner().invoke(app, ["outbox", *words, "--json"], env=variables)
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    commit(url, publish(topic, 1), publish(topic, 2))
    cli("init")
    assert cli("relay", "--once") == {"delivered": 0}
    assert cli("status") == {"backlog": 0, "oldest_age_ms": 0, "refused": 2}
    assert f"lacks the grant topics.publish:{topic}" in cli("refused")["rows"][0]["error"]
    client.tokens.change(topic, [*RELAY_GRANTS, f"topics.publish:{topic}"])
    assert cli("retry", "2") == cli("retry") == {"retried": 1}
    assert cli("relay", "--once") == {"delivered": 2}
    assert contents(client, topic) == [1, 2]


@only_sqlite
@pytest.mark.parametrize("missing", RELAY_GRANTS)
def test_a_relay_names_its_missing_grant(
    node: Node, client: Client, url: str, topic: str, missing
) -> None:
    """The documented grants are all required."""
    token = client.tokens.create(topic, {*RELAY_GRANTS} - {missing})["token"]
    with node.client(token) as narrow, pytest.raises(outbox.OutboxError, match=f"grant {missing}"):
        drain(narrow, url)


@only_sqlite
def test_rows_wait_for_a_quota(node: Node, client: Client, url: str, topic: str) -> None:
    """A small row does not overtake one that waits."""
    token = client.tokens.create(topic, roles=["developer"], quota_bytes=100_000)["token"]
    commit(url, *(publish(topic, "x" * size) for size in (200_000, 60_000, 60_001, 1)))
    with node.client(token) as limited, pytest.raises(QuotaExceeded):
        drain(limited, url)
    assert [row.id for row in refused(url)] == [1], "only the first row can never fit"
    drain(client, url)
    assert [*map(len, contents(client, topic))] == [60_000, 60_001, 1]


@only_sqlite
@pytest.mark.slow
def test_rows_wait_for_a_new_token(
    node: Node, client: Client, url: str, topic: str, caplog
) -> None:
    """The relay keeps running. Deleting its old election key saves waiting for the lease."""
    tokens = [client.tokens.create(topic, roles=["developer"])["token"]]
    with node.client(lambda: tokens[-1]) as renewing, outbox.Relay(renewing, url) as relay:
        until_sync(lambda: relay.is_active)
        client.tokens.revoke(topic)
        commit(url, publish(topic, 1))
        until_sync(lambda: "not authorised" in caplog.text)
        with RelayTable(url) as table:
            client.delete(client.election(f"outbox/{table.name():016x}/relay").leader().key)
        tokens.append(node.token)
        until_sync(lambda: relay.delivered)
    assert contents(client, topic) == [1]


@only_sqlite
def test_vetoes_apply_to_rows_and_to_the_relay(client: Client, url: str, topic: str) -> None:
    """A vetoed row is set aside, but a vetoed receipt is not blamed on a row."""
    request = client.request(*effects.emit(f"{topic}.request", ""))
    client.vetoes.set(topic, "false", topics=f"{topic}.request", operations=["respond"])
    commit(url, effects.respond(request, "yes"))
    drain(client, url)
    with RelayTable(url) as table:
        client.vetoes.set(topic, "false", keys=f"outbox/{table.name():016x}/receipt")
    commit(url, publish(topic, 1))
    with pytest.raises(Vetoed):
        drain(client, url)
    client.vetoes.remove(topic)
    assert [(row.id, "veto rule" in row.error) for row in refused(url)] == [(1, True)]


@pytest.mark.slow
def test_rows_wait_for_an_unavailable_veto_rule(
    client: Client, url: str, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its responder starts late and never replies to one row, which blocks only its own key."""
    guarded, free = f"{topic}.guarded", f"{topic}.free"
    client.vetoes.set(topic, ask=f"ask.{topic}", topics=guarded, timeout="200ms")

    def respond() -> None:
        with client.requests(f"ask.{topic}", start=1) as requests:
            for request in requests:
                if b"ignored" not in request.payload:
                    client.respond(request, "no" if b"invalid" in request.payload else "")
                if request.payload == b"stop":
                    return

    rows = [
        (guarded, "ignored", "a"), (free, "after a", "a"), (guarded, "valid", "b"),
        (free, "after b", "b"), (guarded, "invalid", "c"), (free, "unrelated", "d"),
    ]  # fmt: skip
    commit(url, *(publish(to, payload, key=key) for to, payload, key in rows))
    drain(client, url)
    assert (contents(client, f"{topic}.*"), status(url)[::2]) == (["unrelated"], (5, 0))
    monkeypatch.setattr("tremula.outbox.term.POSTPONE_S", 0.05)
    (responder := Thread(target=respond, daemon=True)).start()
    with outbox.Relay(client, url):
        until_sync(lambda: status(url)[::2] == (2, 1))
        client.vetoes.remove(topic)
        until_sync(lambda: not status(url).backlog)
    client.request(*effects.emit(f"ask.{topic}", "stop"))
    responder.join()
    assert contents(client, f"{topic}.*") == ["unrelated", "valid", "after b", "ignored", "after a"]


@only_sqlite
def test_rows_that_cannot_be_deleted_arrive_once(client: Client, url: str, topic: str) -> None:
    """The relay stops delivering if its deletes are silently ignored."""
    execute(url, "CREATE TRIGGER t BEFORE DELETE ON tremula_outbox BEGIN SELECT RAISE(IGNORE); END")
    commit(url, publish(topic, 1))
    for _ in range(2):
        with pytest.raises(outbox.OutboxError, match="prevents deletes"):
            drain(client, url)
    assert contents(client, topic) == [1]


@pytest.mark.slow
def test_a_full_destination_postpones_only_its_own_rows(client: Client, url: str, topic: str):
    """A lease stands in for a queue: it is refused with the same code, and is cheaper to fill."""
    with client.lease("1m") as lease, outbox.Relay(client, url):
        fillers = [put(f"{topic}/{each}", "", lease=lease) for each in range(LEASE_KEYS_MAX)]
        commit(url, *fillers, put(topic, "1", lease=lease), put(topic, "2"), publish(topic, 1))
        until_sync(lambda: [row.error[:9] for row in refused(url)] == ["postponed"] * 2)
        assert (contents(client, topic), client.get(topic)) == ([1], None)
        assert status(url)[::2] == (2, 0)
        client.delete(f"{topic}/0")
        until_sync(lambda: not status(url).backlog)
        assert (client.get(topic).value, client.get(topic).version) == (b"2", 2)


@pytest.mark.slow
def test_a_standby_serves_the_backlog_and_its_age(client: Client, url: str, topic: str) -> None:
    """The metrics come from the database, not from the active relay."""
    commit(url, publish(topic, 1))
    execute(url, "UPDATE tremula_outbox SET created_ms = created_ms - 3600000")
    address = f"{HOST}:{free_port_numbers(1)[0]}"
    with elected(client, url), outbox.Relay(client, url, metrics_address=address):
        text = httpx.get(f"http://{address}/metrics", trust_env=False).text
    found = {each.name: each.samples[0].value for each in text_string_to_metric_families(text)}
    assert (found["tremula_outbox_backlog_rows"], found["tremula_outbox_active"]) == (1, 0)
    assert found["tremula_outbox_oldest_age_seconds"] // 3600 == 1


def test_a_missing_table_names_the_command(client: Client, url: str) -> None:
    """Both the relay and a writer get the advice."""
    execute(url, "DROP TABLE tremula_outbox")
    with pytest.raises(outbox.OutboxError, match="cluster outbox init"):
        drain(client, url)
    with pytest.raises(Exception, match="cluster outbox init"):
        commit(url, publish("a", 1))


def test_a_url_must_be_a_string() -> None:
    """An unset variable or an engine gets the same advice as a wrong URL."""
    with pytest.raises(outbox.OutboxError, match="expected a database URL"):
        outbox.Table(None)


@pytest.mark.parametrize(
    ("bad_url", "advice"),
    [
        ("postgresql://u:secret@{}/d", "is running"),
        ("postgresql+asyncpg://{}/d?password=secret", "is running"),
        ("mysql://u:secret@{}/d", "is running"),
        ("mysql://u:secret@{}/d?colour=1", 'remove "colour"'),
        ("postgresql://u:a?secret@{}/d?colour=secret", 'remove "colour"'),
        ("postgresql://{}/d?ssl=secret", '"ssl" must be one of'),
        ("mysql://{}/d?ssl_disabled=secret", '"ssl_disabled" must be true or false'),
        ("postgresql://u:secret%zz@{}/d", "percent-encoded"),
        ("postgresql://u:a@secret@{}/d", "percent-encoded"),
        ("oracle://u:secret@{}/d", "expected a database URL"),
        ("sqlite:///:memory:", "use a file"),
        ("sqlite:///missing/app.db", "does not exist"),
    ],
)
def test_an_unusable_url_is_explained_without_its_password(client: Client, bad_url, advice) -> None:
    """Drivers would quote some of these passwords."""
    with pytest.raises(outbox.OutboxError, match=advice) as raised:
        drain(client, bad_url.format(f"{HOST}:{free_port_numbers(1)[0]}"))
    assert "secret" not in str(raised.value)
