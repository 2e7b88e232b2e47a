"""Tests for publish options: message ids, expected last revisions and schema versions."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.machine import operations
from pubsub import group_reads
from pubsub.publishing import message_ids
from tests.harness.entries import Driver
from tests.rejections import rejection_code
from tremula.limits.events import (
    DELAY_MS_MAX,
    MESSAGE_ID_BYTES_MAX,
    MESSAGE_ID_WINDOW_MS,
    SCHEMA_VERSION_BYTES_MAX,
)


def publish(driver: Driver, topic: str, payload: bytes = b"", **options: Any) -> Any:
    """Publish an event with the given options and return the result."""
    return driver.do("publish", topic, None, payload, None, None, options)


def test_message_id_deduplicates_events() -> None:
    """A repeated message id on a topic returns the first event's revision, whatever the payload."""
    driver = Driver()
    assert publish(driver, "t", b"1", message_id="m") == 1
    assert publish(driver, "t", b"2", message_id="m") == 1
    assert publish(driver, "t", b"3", message_id="n") == 2
    assert publish(driver, "u", b"4", message_id="m") == 3, "another topic has other messages"
    assert [event.data[0] for event in driver.events()] == [b"1", b"3", b"4"]


def test_a_message_id_is_forgotten_after_its_window() -> None:
    """A message id deduplicates for its whole window and counts as new afterwards."""
    driver = Driver()
    driver.elapsed_ms = 7 * MESSAGE_ID_WINDOW_MS - 10
    assert publish(driver, "t", message_id="m") == 1
    driver.elapsed_ms += MESSAGE_ID_WINDOW_MS - 1
    assert publish(driver, "t", message_id="m") == 1
    driver.elapsed_ms += 1
    assert publish(driver, "t", message_id="m") == 2
    assert publish(driver, "t", message_id="m") == 2


def test_expired_message_ids_are_removed_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Expired message ids are removed in batches, and ids still in their window are kept."""
    monkeypatch.setattr(message_ids, "MESSAGE_IDS_EXPIRED_MAX", 3)
    driver = Driver()
    assert message_ids.next_due(driver.connection) is None
    for number in range(7):
        publish(driver, "t", message_id=f"m{number}")
    driver.elapsed_ms += MESSAGE_ID_WINDOW_MS
    publish(driver, "t", message_id="young")
    due = message_ids.next_due(driver.connection)
    assert due is not None
    driver.elapsed_ms = due - 1
    assert driver.do("message.forget", due + 10**9) == 0, "never beyond the clock"
    driver.elapsed_ms = due
    assert [driver.do("message.forget", due) for _ in range(4)] == [3, 3, 1, 0]
    assert publish(driver, "t", message_id="young") == 8
    assert rejection_code(driver.do("message.forget", -1)) == "malformed"


def test_expected_last_revision_is_per_topic() -> None:
    """`expected_last_revision` fails only if the same topic has a later event."""
    driver = Driver()
    assert publish(driver, "t", expected_last_revision=0) == 1
    assert rejection_code(publish(driver, "t", expected_last_revision=0)) == "revision_mismatch"
    assert publish(driver, "u") == 2
    assert publish(driver, "t", expected_last_revision=1) == 3
    assert publish(driver, "t", expected_last_revision=99) == 4, "a higher one is as good"
    assert driver.machine.revision == 4


def test_revision_check_sees_uncommitted_events(tmp_path: Path) -> None:
    """The revision check sees events in the same entry, uncommitted ones and those before a
    restart."""
    driver = Driver(tmp_path / "state.db", commits_each=False)
    first = operations.pack(0, 0, "publish", ["t", None, b""])
    second = operations.pack(
        0, 0, "publish", ["t", None, b"", None, None, {"expected_last_revision": 0}]
    )
    assert rejection_code(driver.entry(first, second).results[1]) == "revision_mismatch"
    assert rejection_code(driver.entry(second).results[0]) == "revision_mismatch"
    driver.machine.commit()
    driver.reopen()
    assert rejection_code(driver.entry(second).results[0]) == "revision_mismatch"
    assert publish(driver, "t", expected_last_revision=1) == 2


def test_rolled_back_publish_leaves_no_trace() -> None:
    """A rolled-back transaction leaves neither its events nor their message ids behind."""
    driver = Driver()
    driver.do("put", "k", b"")
    publishing = ["publish", "t", None, b"", None, None, {"message_id": "m"}]
    rejection = driver.do("txn", [], [publishing, ["put", "k", b"", None, 99]])
    assert rejection_code(rejection) == "revision_mismatch"
    assert publish(driver, "t", expected_last_revision=0, message_id="m") == 2


def test_revision_check_sees_events_of_the_same_operation() -> None:
    """The revision check sees earlier events of the same transaction, batch or handler effects."""
    driver = Driver()
    one = ["t", None, b"1", None, None, {"expected_last_revision": 0}]
    assert driver.do("txn", [], [["publish", *one], ["publish", "t", None, b"2"]]) == [True, [1, 2]]
    assert rejection_code(
        driver.do("txn", [], [["publish", "u", None, b""], ["publish", *one]])
    ) == ("revision_mismatch")
    new = ["v", None, b"", None, None, {"expected_last_revision": 0}]
    assert rejection_code(driver.do("publish_batch", [new, new])) == "revision_mismatch"
    assert driver.machine.revision == 2
    driver.do("group.define", "g", "t", 1, "earliest", 1)
    driver.do("group.join", "g", "m", 60_000)
    (item,) = group_reads.assignments(driver.connection, "m")
    units = [[item.partition, 1, [["publish", new], ["publish", new]]]]
    progress = [[item.partition, item.token, 1, [], False, 1, []]]
    ((_, _, error_code, _),) = driver.do("group.checkpoint", "g", "m", progress, units)
    assert error_code == "revision_mismatch"
    assert publish(driver, "v", expected_last_revision=0) == 3


def test_deduplication_precedes_the_revision_check() -> None:
    """Deduplication precedes the revision check, so a retry does not conflict with its own
    event."""
    driver = Driver()
    assert publish(driver, "t", message_id="m", expected_last_revision=0) == 1
    assert publish(driver, "t", message_id="m", expected_last_revision=0) == 1
    assert rejection_code(publish(driver, "t", message_id="n", expected_last_revision=0)) == (
        "revision_mismatch"
    )
    assert publish(driver, "t", message_id="n", expected_last_revision=1) == 2, "n was not used up"


def test_batch_reports_its_duplicates() -> None:
    """A batch returns the first revision and count of its new events, and lists the duplicates."""
    driver = Driver()
    a, b = ({"message_id": name} for name in "ab")
    items = [
        ["t", None, b"0", None, None, a],
        ["t", None, b"1"],
        ["t", None, b"2", None, None, a],
        ["t", None, b"3", None, None, b],
    ]
    assert driver.do("publish_batch", items) == [1, 3, [[2, 1]]]
    assert driver.do("publish_batch", items) == [4, 1, [[0, 1], [2, 1], [3, 3]]]
    assert driver.do("publish_batch", [items[0]]) == [5, 0, [[0, 1]]]
    assert driver.do("publish_batch", [["t", None, b"", None, None, {}]]) == [5, 1]


def test_schema_version_is_stored_in_the_event() -> None:
    """A schema version is stored as the fourth data item, and only if one was given."""
    driver = Driver()
    publish(driver, "t", b"p", schema_version="2")
    publish(driver, "t", b"p")
    assert [event.data for event in driver.events()] == [
        (b"p", None, None, "2"),
        (b"p", None, None),
    ]


@pytest.mark.parametrize(
    "options",
    [
        5,
        [],
        {"message-id": "m"},
        {5: "m"},
        {"message_id": ""},
        {"message_id": 5},
        {"message_id": "x" * (MESSAGE_ID_BYTES_MAX + 1)},
        {"expected_last_revision": -1},
        {"expected_last_revision": True},
        {"expected_last_revision": 2**63},
        {"schema_version": ""},
        {"schema_version": "x" * (SCHEMA_VERSION_BYTES_MAX + 1)},
    ],
)
def test_invalid_options_are_rejected_by_every_operation(options: Any) -> None:
    """Every publishing operation rejects invalid options and has no effect."""
    driver = Driver()
    event = ["t", None, b"", None, None, options]
    for name, args in (
        ("publish", event),
        ("publish_batch", [[["t", None, b""], event]]),
        ("txn", [[], [["publish", "t", None, b""], ["publish", *event]]]),
        ("publish_later", [*event, 5]),
    ):
        assert rejection_code(driver.do(name, *args)) == "malformed"
    assert driver.machine.revision == 0
    assert driver.rows()["delayed_events"] == []


def test_topics_are_listed_by_name() -> None:
    """Topics are listed in pages in name order, including those not yet written to the database."""
    driver = Driver(commits_each=False)
    names = ["ab", "a.b", "z", "a.a", "\u00e9", "a.b.c", "\U0001f600"]
    for name in names[:4]:
        publish(driver, name)
    driver.machine.commit()
    for name in [*names[3:], "z"]:
        publish(driver, name)
    driver.do("put", "k", b"")
    listed, more = driver.machine.topics("", 100)
    assert not more
    assert [topic for topic, _ in listed] == sorted(names, key=str.encode)
    assert dict(listed) == {"ab": 1, "a.b": 2, "a.a": 5, "\u00e9": 6, "a.b.c": 7, "\U0001f600": 8,
                            "z": 9}  # fmt: skip
    paged: list[tuple[str, int]] = []
    more = True
    while more:
        page, more = driver.machine.topics(paged[-1][0] if paged else "", 2)
        assert len(page) <= 2
        paged += page
    assert paged == listed


def test_delayed_publish_is_validated_up_front() -> None:
    """A delayed publish needs either a delay or a time within bounds, and is validated up front."""
    driver = Driver()
    event = ["t", None, b"", None, None]
    for times in ([None], [None, None], [5, driver.wall_ms], [-1], ["5"], [DELAY_MS_MAX + 1],
                  [None, driver.wall_ms + DELAY_MS_MAX + 1]):  # fmt: skip
        assert rejection_code(driver.do("publish_later", *event, None, *times)) == "malformed"
    expecting = {"expected_last_revision": 5}
    assert rejection_code(driver.do("publish_later", *event, expecting, 5)) == "malformed"
    assert (
        rejection_code(driver.do("publish_later", "hooks.x", *event[1:], None, 5))
        == "reserved_topic"
    )
    assert driver.do("publish_later", *event, None, 0) == 1
