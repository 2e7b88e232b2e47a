"""Tests for version 1 entries, which an old log may have at its start."""

from typing import Any, Final

from cluster.core.machine import operations
from cluster.core.machine.operations import REGULAR
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

EVENT: Final = ["orders.new", "k", b"e", None, None]
DEFINED: Final = ["hook.audit", "orders.>", 1, "earliest", 1]
JOINED: Final = ["hook.audit", "m", 60_000]
WRITTEN: Final[list[tuple[str, list[Any], str | None]]] = [
    ("session.open", [], None),
    ("put", ["k", b"v"], None),
    ("each", ["put", [["k", b"w"]]], "unknown_operation"),
    ("system.report", [27, "a", 1, 1, ["0.1.0", "uid"]], "unknown_operation"),
    ("hook.register", ["a", []], "unknown_operation"),
    ("publish", EVENT, None),
    ("publish", [*EVENT, {}], "malformed"),
    ("publish_batch", [[EVENT, EVENT]], None),
    ("publish_batch", [[EVENT, [*EVENT, {}]]], "malformed"),
    ("txn", [[], [["publish", *EVENT], ["get", "k"]]], None),
    ("txn", [[], [["publish", *EVENT, {}]]], "malformed"),
    ("group.define", DEFINED, None),
    ("group.define", [*DEFINED, None], "malformed"),
    ("group.join", JOINED, None),
    ("group.join", [*JOINED, "before"], "malformed"),
    ("group.checkpoint", ["hook.audit", "m", [[0, 1, 2, [], False, 1, [[2, 1, "no"]]]], []], None),
    ("group.checkpoint", ["hook.audit", "m", [[0, 1, 3, [], False, 1, [], []]], []], "malformed"),
    ("group.seek", ["hook.audit", 1], None),
    ("group.seek", ["hook.audit", ["time", 0]], "malformed"),
    ("hook.trigger", ["orders.new", None, b"{}"], None),
    ("hook.trigger", ["orders.new", None, b"x" * 300_000], "malformed"),
    ("delete", ["k"], None),
]
DIGEST: Final = "ae04d30c08fda423009ba20cd028936c0ccedcb557598814ca0658626dc82694"


def test_version_1_entries_apply_as_in_the_first_release() -> None:
    """Version 1 entries produce the same results and state digest as when they were written."""
    driver = Driver()
    for name, args, expected_code in WRITTEN:
        payload = operations.pack(0, 0, name, args)
        body = operations.seal([payload], driver.wall_ms, driver.elapsed_ms, 1)
        (result,) = driver.apply(bytes((REGULAR,)) + body).results
        assert (result.code if isinstance(result, Rejection) else None) == expected_code, name
    assert driver.rows()["dead_letter_events"] == []
    assert driver.machine.digest.hex() == DIGEST
