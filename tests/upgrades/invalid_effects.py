"""Effects with invalid arguments, whose rejections become replicated data."""

from typing import Any, Final

EVENT: Final = ["t", None, b"", None]
LONG: Final = "x" * 5_000
JOB_OPTIONS: Final = (
    1, {"expected a string": 1}, {"priorty": 1}, {"priority": 1}, {"delay_ms": -1}, {"at_ms": "x"},
    {"at_ms": 2**62}, {"key": ""}, {"tags": 1}, {"backoff_ms": 1}, {"delay_ms": 1, "at_ms": 1},
    {"concurrency": 1}, {"unique_ms": 1},
)  # fmt: skip
TOPICS: Final = (1, "", "hooks.a", 'hooks."é{0}', "a..b", "a b", "a." * 40 + "a", "x" * 300, LONG)
READS: Final = (
    1, [], ["what"], ["get"], ["get", 1], ["range", 1, None], ["range", None, None],
    ["range", "a", None, 0], ["range", "a", None, 1, None, 1], ["range", "a", None, 1, 1],
)  # fmt: skip
COMPARES: Final = (
    1, [1, "value", "=", b""], ["k", "x", "=", 1], ["k", "value", "x", 1], ["k", "value", "=", 1],
    ["k", "exists", "<", True], ["k", "version", "=", -1],
)  # fmt: skip
EFFECTS: Final[list[list[Any]]] = [
    *(["put", args] for args in (
        [], ["", b""], ["k", 1], [LONG, b""], ["k", b"", 0], ["k", b"", None, -1],
        ["k", b"", None, 9],
    )),
    *(["delete", args] for args in ([1], [LONG], ["k", -1])),
    *(["publish", [topic, None, b""]] for topic in TOPICS),
    *(["publish", args] for args in (["t", 1, b""], ["t", None, 1], ["t", None, b"", 1])),
    *(["publish", [*EVENT, headers]] for headers in (1, {"a": 1})),
    *(["publish", [*EVENT, None, options]] for options in (
        1, {"x": 1}, {"message_id": 1}, {"schema_version": 1}, {"expected_revision": -1},
        {"expected_last_revision": -1},
    )),
    *(["publish_batch", [items]] for items in ([], [1])),
    *(["publish_later", [*EVENT, None, *rest]] for rest in (
        [None, None], [None, -1], [{"expected_last_revision": 1}, 1],
    )),
    ["delayed.cancel", [-1]],
    ["emit", [*EVENT, None, None, 0]],
    ["respond", [-1, b""]],
    *(["batch", [items]] for items in (1, [1], [["what", "k"]], [["put"]])),
    ["txn", [1, []]],
    *(["txn", [[], [item]]] for item in READS),
    *(["txn", [[compare], []]] for compare in COMPARES),
    *(["job.submit", ["q", "n", b"", None, None, options]] for options in JOB_OPTIONS),
    *(["job.submit", [queue, "n", b""]] for queue in (1, "a b", LONG)),
    *(["job.cancel", args] for args in (["q", 1], [1, [1]], ["q", [1], -1])),
    ["veto.refuse", [1, 1, 1, 1]],
    ["veto.refuse", ["rule", "put", "k", "expected a string"]],
    ["group.remove", ["g"]],
]  # fmt: skip
