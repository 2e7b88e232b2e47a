"""Erasure in the state machine."""

import json
from pathlib import Path
from typing import Any

import msgpack
import pytest

from cluster.core.machine import kv_table, operations
from cluster.features.erasure import scan, table
from cluster.features.erasure.events import erased_data
from hooks.attempts.job_submission import EVENT_TYPE, delivery_of
from hooks.configuration.vetoes import parse_veto
from hooks.limits import ERASURE_PAUSE_MS
from pubsub import log, retention
from pubsub.group_state import job_tables
from tests.cluster.features.erasure.stored_secret import (
    SECRET,
    VALUE,
    WRITES,
    erase,
    fail,
    tables_with_secret,
    with_handler,
)
from tests.harness.entries import Driver, put
from tremula.events import publisher
from tremula.runtime.api.delivery import Delivery, to_delivery, to_redelivery


def test_a_key_loses_its_past_and_keeps_its_current_value() -> None:
    """Full, truncated and hashed values go. Revisions, other keys and the current value stay."""
    driver = Driver()
    driver.do("put", "k", VALUE)
    driver.do("capture.set", "k", "truncated", 6)
    driver.do("put", "k", VALUE * 1000)
    driver.do("capture.delete", "k")
    driver.entry(put("k2", b"other"), put("k", VALUE), put("k", b"current"))
    before = driver.events()
    erasure = erase(driver, "k")
    after = driver.events()
    assert (erasure.events, erasure.keeps_current) == (3, True)
    assert not tables_with_secret(driver)
    assert [e._replace(data=(), size_bytes=0) for e in before] == [
        e._replace(data=(), size_bytes=0) for e in after
    ]
    writes = [event for event in after if event.topic == WRITES]
    assert [event.value for event in writes if not event.is_erased] == [b"other", b"current"]
    shown = publisher.cloud_event(writes[1], "c")
    assert (shown["erased"], shown["data"]["value_sha256"]) == (True, None)
    assert driver.audit_changes()[-1] == (None, "erasure.start", "key:k")


def test_an_expired_key_is_not_current() -> None:
    """Its row is deleted at once, although its expiry was not yet proposed."""
    driver = Driver()
    driver.do("put", "k", VALUE, 5)
    driver.wall_ms += 10
    assert not erase(driver, "k").keeps_current
    assert not tables_with_secret(driver)


def test_the_event_of_a_current_value_leaves_the_key() -> None:
    """The erasure reports that the key still has the value."""
    driver = Driver()
    assert erase(driver, None, driver.do("put", "k", VALUE)).keeps_current
    assert tables_with_secret(driver) == {"kv"}
    assert kv_table.get(driver.connection, "k") is not None


@pytest.mark.parametrize("by_key", [True, False])
def test_every_copy_is_erased(by_key: bool) -> None:
    """Dead letters, redrives, jobs, errors, webhook responses and session results lose it."""
    driver = with_handler(WRITES)
    session = driver.do("session.open")
    revision = driver.do("put", "k", VALUE)
    driver.do("txn", [], [["get", "k"]], [], client=session, seq=1)
    fail(driver, "hook.h", revision)
    ((_, redriven),) = driver.do("dlq.redrive", "hook.h", [revision])
    fail(driver, "hook.h", redriven)
    payload = msgpack.packb([to_delivery(driver.log(revision)[0]).to_wire(), 0])
    job_id, _ = driver.do("job.submit", "q", "h", payload, EVENT_TYPE)
    driver.do("job.submit", "q", "forged", b"\x92\x91\x01\x02", EVENT_TYPE)
    driver.do("delete", "k")
    assert tables_with_secret(driver) == {
        "event_batches", "dead_letters", "dead_letter_events", "dead_letter_failures",
        "deliveries", "job_contents", "session_results",
    }  # fmt: skip
    erase(driver, *(["k"] if by_key else [None, redriven]))
    assert not tables_with_secret(driver)
    assert driver.rows()["erasure_marks"] == []
    job = job_tables.event_of(driver.connection, "job.q", job_id)
    assert job is not None
    assert delivery_of(job)[0].event.is_erased
    again = to_redelivery(driver.log(redriven)[0], lambda _: None)
    assert again is not None
    assert (again.event.is_erased, again.content()) == (True, None)
    assert driver.do("txn", [], [], [], client=session, seq=1).code == "result_forgotten"


def test_an_edited_dead_letter_is_erased_after_retention_removed_its_event() -> None:
    """The dead letter's copy names the revision, so the event itself is not needed."""
    driver = with_handler("t")
    revision = driver.do("publish", "t", "k", b"typo")
    other = driver.do("publish", "t", "k", b"other")
    fail(driver, "hook.h", revision)
    driver.do("dlq.edit", "hook.h", revision, VALUE, "text/plain", {"h": SECRET})
    driver.connection.execute("DELETE FROM event_batches WHERE first_revision = ?", (revision,))
    erase(driver, None, revision)
    assert not tables_with_secret(driver)
    assert driver.log(other)[0].payload == b"other"


@pytest.mark.parametrize("slices", range(1, 12))
def test_a_copy_that_moves_during_the_scan_is_found(
    slices: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A redrive between any two slices does not hide a copy."""
    monkeypatch.setattr(scan, "ERASURE_SLICE_COST_MAX", 1)
    driver = with_handler("t")
    first, revision = [driver.do("publish", "t", None, value) for value in (b"v", VALUE)]
    row = [0, 1, 0, [first], False, 1, [[first, 1, ""]]]
    assert driver.do("group.checkpoint", "hook.h", "a/1", [row], []) == []
    fail(driver, "hook.h", revision)
    driver.do("erasure.start", None, revision)
    for _ in range(slices):
        driver.do("erasure.step", 0)
    driver.do("dlq.redrive", "hook.h", [revision])
    while table.running(driver.connection):
        driver.do("erasure.step", 0)
    assert not tables_with_secret(driver)


def test_locks_vetoes_jobs_and_delayed_events() -> None:
    """Lock events and veto reasons go with their key. Jobs and delayed events are targets."""
    driver = Driver()
    driver.do("lease.grant", 60_000, 5)
    driver.do("lock.acquire", "l/5", VALUE, None, {})
    driver.do("lease.revoke", 5)
    erase(driver, "l/5")
    assert not tables_with_secret(driver)
    declared, _ = parse_veto({"name": "r", "keys": "v", "require": "false"})
    assert declared is not None
    driver.do("veto.define", declared.rule.as_map())
    session = driver.do("session.open")
    driver.do("veto.refuse", "r", "put", "v", SECRET, client=session, seq=1)
    assert tables_with_secret(driver) == {"event_batches", "veto_rules", "session_results"}
    erase(driver, "v")
    erase(driver, None, driver.do("job.submit", "q", "n", VALUE * 9000, None, {"h": SECRET})[0])
    erase(driver, None, None, driver.do("publish_later", "t", None, VALUE, None, None, None, 9))
    assert not tables_with_secret(driver)


@pytest.mark.parametrize("topic", ["t", WRITES])
def test_readers_get_an_erased_trigger_or_payload(topic: str) -> None:
    """Payloads and CloudEvents are marked, and nothing is parsed as JSON."""
    driver = Driver()
    data = (json.dumps(SECRET).encode(), "application/json", {"triggered-topic": topic})
    event = log.event_at(driver.connection, driver.do("publish", "t", "k", *data))
    assert event is not None
    for each in (event, event._replace(topic="hooks.hook.triggered")):
        delivery: Delivery = to_delivery(each._replace(data=erased_data(each.topic, data)))
        assert delivery.content() is None
        assert delivery.payload()["erased"] is delivery.cloud_event("c")["erased"] is True


@pytest.mark.slow
def test_slices_are_bounded_and_a_restart_changes_nothing(tmp_path: Path) -> None:
    """A large batch takes several slices, and retention's byte count stays exact."""
    steady, restarted = Driver(), Driver(tmp_path / "state.db")
    for driver in (steady, restarted):
        driver.do("retention.set", ">", None, None, 1 << 30)
        driver.entry(*[put("k", VALUE * 9)] * 2_000, operations.pack(0, 0, "delete", ["k"]))
        driver.do("retention.trim", 100)
        driver.do("erasure.start", "k")
        erased = 0
        while table.running(driver.connection):
            before, erased = erased, driver.do("erasure.step", 0)
            assert erased - before <= 500
            if driver is restarted:
                driver.reopen()
    assert (steady.machine.digest, steady.rows()) == (restarted.machine.digest, restarted.rows())
    (rule,) = retention.load(steady.connection)
    assert rule.bytes == sum(e.size_bytes for e in steady.log() if e.revision <= rule.counted_to)


@pytest.mark.parametrize(
    ("target", "code"),
    [
        ([], "malformed"), (["k", 1], "malformed"), ([""], "malformed"), ([None, 0], "malformed"),
        ([None, 99], "unknown_event"), ([None, 2], "not_erasable"),
        ([None, None, 1], "unknown_event"),
    ],
)  # fmt: skip
def test_a_bad_target_changes_nothing(target: list[Any], code: str) -> None:
    """It is rejected, and not audited."""
    driver = Driver()
    driver.do("put", "k", VALUE)
    driver.do("delete", "k")
    before = driver.rows()
    assert driver.do("erasure.start", *target).code == code
    assert driver.rows() == before


def test_a_cluster_with_an_old_member_refuses() -> None:
    """Entries before version 10 do not know the operation."""
    assert Driver(version=9).do("erasure.start", "k").code == "unknown_operation"


def test_an_error_that_is_reported_during_the_pause_is_erased() -> None:
    """An attempt that still had the value may be checkpointed after the event is rewritten."""
    driver = with_handler("t")
    revision = driver.do("publish", "t", None, VALUE)
    driver.do("erasure.start", None, revision)
    driver.do("erasure.step", 0)
    assert table.next_due(driver.connection) == driver.elapsed_ms + ERASURE_PAUSE_MS
    fail(driver, "hook.h", revision)
    while table.running(driver.connection):
        driver.do("erasure.step", 0)
    assert not tables_with_secret(driver)


def test_the_error_of_a_batch_is_erased_from_the_dead_letters_of_its_other_events() -> None:
    """The erased event has no dead letter itself, and the others keep their own errors."""
    driver = with_handler("t")
    revision, batched, single = (driver.do("publish", "t", None, v) for v in (VALUE, b"", b""))
    dead = [
        [batched, 1, "own", [[1, 1, 0, SECRET, SECRET], [1, 1, 0, "own", ""]]],
        [single, 2, "own", [[1, 1, 0, "first", ""], [2, 1, 0, "own", ""]]],
    ]
    token = driver.connection.execute("SELECT token FROM group_partitions").get
    row = [0, token, 0, [revision, batched, single], False, 1, dead, [], []]
    assert driver.do("group.checkpoint", "hook.h", "a/1", [row], []) == []
    erase(driver, None, revision)
    assert not tables_with_secret(driver)
    rows = driver.connection.execute("SELECT failures FROM dead_letter_failures ORDER BY revision")
    errors = [[each[3] for each in msgpack.unpackb(packed)] for (packed,) in rows]
    assert errors == [["[erased]", "own"], ["first", "own"]]


KEEP = ["put", b"k", None, 0, False]


@pytest.mark.parametrize("target", range(3))
def test_a_value_goes_with_all_writes_that_kept_it(target: int) -> None:
    """Any of their revisions will do. Puts that sent a value of their own stay."""
    driver = with_handler(WRITES)
    driver.do("etcd.declare", "a", "http://127.0.0.1:2379")
    session = driver.do("session.open")
    driver.entry(put("k", b"before"), put("k", VALUE))
    for seq in (1, 2):
        driver.do("etcd.txn", [], [["put", b"other", b"between", 0, False], KEEP])
        driver.do("txn", [], [["get", "k"]], [], client=session, seq=seq)
    revisions = [event.revision for event in driver.events() if event.key == "k"][1:]
    fail(driver, "hook.h", revisions[1])
    assert erase(driver, None, revisions[target]).keeps_current
    driver.do("put", "k", b"after")
    driver.do("etcd.txn", [], [KEEP])
    assert not erase(driver, None, revisions[target]).keeps_current
    assert not tables_with_secret(driver)
    kept = [e.value for e in driver.events() if e.topic == WRITES and not e.is_erased]
    assert kept == [b"before", b"between", b"between", b"after", b"after"]


@pytest.mark.parametrize("version", [10, 11])
def test_a_later_veto_of_a_put_that_keeps_the_value_is_erased(version: int) -> None:
    """Its reason quotes the stored value."""
    driver = Driver(version=version)
    revision = driver.do("put", "k", VALUE)
    driver.do("veto.define", {"name": "r", "operations": ["put"], "require": "false"})
    driver.do("veto.refuse", "r", "put", "k", SECRET)
    driver.do("delete", "k")
    erase(driver, None, revision)
    assert tables_with_secret(driver) == ({"event_batches"} if version == 10 else set())
