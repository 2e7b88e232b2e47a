"""Generate operations on a few keys, topics and groups that many features share.

Most have the shape that a fast path takes, and the others differ from it in one respect.

A *fast path* is an optimization of the state machine, and comparison.py checks with these
operations that none changes an outcome. A `Call` is an operation's name and its positional
arguments, as they appear in the Raft log. A *series* is several requests of one kind in one
operation.
"""

from collections.abc import Iterator
from random import Random
from typing import Any, Final

from cluster.core.machine.indexed_records import RECORDS
from cluster.core.machine.operations import EACH
from hooks.configuration.handlers import parse_handler
from tremula.events.key_changes import KEY_CHANGED

Call = tuple[str, list[Any]]

KEYS: Final = ("a", "b", "hooked/a", f"c/{RECORDS}a")
KEY_WEIGHTS: Final = (5, 5, 2, 1)  # the last two end a bulk put
TOPICS: Final = ("news.a", "news.b")
GROUPS: Final = ("readers", "job.q")
METERED: Final = "token:metered"
LEASE: Final = 7
HOUR_MS: Final = 3_600_000
SHORT_MS: Final = 500
ODD_VALUES: Final[tuple[Any, ...]] = (None, "", "text", b"", 0, -1, True, [], "x" * 2_000)


def setup_calls() -> Iterator[Call]:
    """Yield the operations that create the groups, a quota, a collection and two hooks."""
    handler, _ = parse_handler({"name": "h", "type": "shell", "command": "true", "keys": "hooked/"})
    called, _ = parse_handler(
        {"name": "c", "type": "shell", "command": "true", "pattern": "news.*"}
    )
    assert handler is not None, "its definition is valid"
    assert called is not None, "its definition is valid"
    yield "hook.register", ["node", [[each.policy(), True, None] for each in (handler, called)]]
    yield "group.define", ["hook.h", KEY_CHANGED, handler.partitions, "latest", 0]
    yield "hook.feed", [0]
    yield "access.create", ["metered", "id", bytes(32), ["observe"], [], 0, 1 << 20]
    yield "put", ["c/schema#", b'{"by_name": 1}']
    yield "lease.grant", [HOUR_MS, LEASE]
    options = {"mode": "competing", "ordered": True, "backoff_ms": [1]}
    yield "group.define", ["readers", "news.*", 1, "latest", 1, options]
    yield "queue.define", ["q", {"backoff_ms": [1]}]
    for group in GROUPS:
        yield "group.join", [group, "m", HOUR_MS]


class Generator:
    """Draws operations. `observe` gives it their results, so that it can settle what it fetched."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._fetched: list[tuple[str, int, list[int]]] = []  # group, token, revisions

    def draw(self) -> Call:
        kinds = {
            self._series: 6, self._single: 3, self._expiring_put: 2, self._transaction: 3,
            self._group_call: 4, self._etcd_txn: 1, self._setting: 1,
        }  # fmt: skip
        (kind,) = self._random.choices(list(kinds), list(kinds.values()))
        return kind()

    def observe(self, call: Call, result: Any) -> None:
        name, args = call
        # A fetch returns `[token, deadline_ms, [[revision, delivery count], ...]]`.
        if name == "group.fetch" and isinstance(result, list) and result[2]:
            self._fetched.append((args[0], result[0], [event[0] for event in result[2]]))

    # --- keys and events ---

    def _series(self) -> Call:
        name = self._random.choice(["put", "put", "put", "put", "publish", "delete", "hook.call"])
        return EACH, [name, [self._args(name, 0.1) for _ in range(self._random.randint(1, 5))]]

    def _single(self) -> Call:
        name = self._random.choice(["put"] * 5 + ["delete", "increment", "publish", "job.submit"])
        return name, self._args(name, 0.8)

    def _expiring_put(self) -> Call:
        return "put", [*self._args("put", 0.0), self._random.choice([SHORT_MS, HOUR_MS])]

    def _transaction(self) -> Call:
        random = self._random
        events = [self._args("publish", 0.05) for _ in range(random.choice([0, 0, 2, 9]))]
        if events and random.random() < 0.3:
            return "publish_batch", [events]
        items = [["publish", *event] for event in events]
        for _ in range(random.randint(1, 3)):
            name, args = self._single()
            items.append([name, *args])
        if random.random() < 0.4:
            return "batch", [items]
        compare = [random.choice(KEYS), "version", ">", random.randrange(3)]
        return "txn", [[compare], items, [["get", random.choice(KEYS)]]]

    def _args(self, name: str, unusual_share: float) -> list[Any]:
        usual, *unusual = self._variants(name)
        if self._random.random() >= unusual_share:
            return usual
        malformed = list(usual)
        malformed[self._random.randrange(len(usual))] = self._random.choice(ODD_VALUES)
        return self._random.choice([*unusual, malformed])

    def _variants(self, name: str) -> list[list[Any]]:
        """Return the most common arguments of an operation, followed by other valid ones."""
        random = self._random
        (key,) = random.choices(KEYS, KEY_WEIGHTS)
        value = b"%d" % random.randrange(1_000)
        if name == "put":
            # The optional arguments of a put are its TTL, the expected revision and the lease.
            options: list[list[Any]] = [[], [SHORT_MS], [HOUR_MS], [None, 0], [None, None, LEASE]]
            return [*([key, value, *each] for each in options), [key, value * 5_000]]
        if name == "publish":
            # The topic, key, payload and content type, which the headers and options follow.
            event = [random.choice(TOPICS), key, value, random.choice([None, "text/plain"])]
            checks = [{"message_id": key}, {"expected_last_revision": random.randrange(300)}]
            return [[*event, None], [*event, {"h": "v"}], *([*event, None, c] for c in checks)]
        if name == "hook.call":
            content = [key, value, None, None]
            return [
                [TOPICS[0], *content, "c", HOUR_MS],
                [TOPICS[0], *content, "c", SHORT_MS],
                [TOPICS[0], *content, "c", float(HOUR_MS)],
                [TOPICS[0], *content, "h", HOUR_MS],
                ["other", *content, "c", HOUR_MS],
            ]
        if name == "job.submit":
            job = ["q", "work", value, None, None]
            return [job, [*job, {"key": key}], [*job, {"unique_key": key}]]
        return [[key], [key, 1]]

    def _etcd_txn(self) -> Call:
        random = self._random
        key = random.choice(KEYS).encode()
        items = [
            ["put", key, random.choice([b"1", None]), random.choice([0, LEASE, 99, None]), True],
            ["delete", b"a", b"b", True],
            ["range", key, b"", {"revision": random.choice([0, random.randrange(300)])}],
        ]
        return "etcd.txn", [[], random.sample(items, random.randint(1, 2))]

    def _setting(self) -> Call:
        """Return an operation that changes what later writes do. Mostly it allows fast paths."""
        is_on = self._random.random() < 0.35
        calls: list[Call] = [
            ("etcd.declare", ["node", "http://node" if is_on else None]),
            ("capture.set", ["a", "hash"]) if is_on else ("capture.delete", ["a"]),
            ("lease.revoke", [LEASE]) if is_on else ("lease.grant", [HOUR_MS, LEASE]),
            ("kv.expire", [1 << 60]),
        ]
        return self._random.choice(calls)

    # --- groups and queues ---

    def _group_call(self) -> Call:
        """Fetch from a group, or settle what an earlier fetch returned."""
        random = self._random
        if not self._fetched:
            return "group.fetch", [random.choice(GROUPS), "m", 4, 1 << 20]
        group, token, revisions = self._fetched.pop()
        if random.random() < 0.2:  # the rest is settled later, along with one that is fenced then
            self._fetched.append((group, token, revisions))
            revisions = revisions[:1]
        if group == "job.q" and random.random() < 0.3:
            source = ["event", random.choice(TOPICS), random.choice(KEYS), None, None]
            return "workflow.wait", [group, revisions[0], token, f"wait {token}", [source]]
        verdicts = [("ack", None)] * 8 + [("nack", None), ("later", 0)]
        items = [[revision, token, *random.choice(verdicts)] for revision in revisions]
        effects = []
        if items[0][2] == "ack" and random.random() < 0.3:
            effects.append([revisions[0], [self._single() for _ in range(random.randint(1, 2))]])
        return "group.settle", [group, "m", items, effects]
