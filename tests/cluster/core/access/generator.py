"""Generate plausible arguments for any row of the request table, from the names of its arguments.

The generator never sends a secret, so none can come back as an echo. It reads the node's state for
ids and fencing tokens, which a caller could guess.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final

import msgpack

from hooks.attempts.job_submission import EVENT_TYPE
from tests.cluster.core.access.tenants import HOUR_MS, NEVER, VAULT_LEASE, Tenants
from tremula.events.catalogue import CATALOGUE
from tremula.requests import REQUESTS, Request

GROUPS: Final = (
    "shop-own", "shop-kv", "shop-was", "shop-pending", "shop-gone", "shop-part", "shop-plain",
    "shop-hidden", "job.shop", "job.shop-events", "job.shop-fake", "job.vault", "vault",
    "hook.direct", "hook.ep_shop", "hook.ep_vault", "hook.ep_vault--a", "hook.ep_shop--was",
    "hook.ep_shop--a",
)  # fmt: skip
QUEUES: Final = ("shop", "shop", "shop-other", "shop-events", "shop-hidden", "vault")
WEBHOOKS: Final = (
    "ep_shop",
    "ep_vault",
    "ep_gone",
    "ep_vault--a",
    "vault--a",
    "a",
    "a",
    "was",
    "shop-hidden",
)
PATTERNS: Final = (
    *["shop.>"] * 20, "vault.>", ">", "*.order", "hooks.>", *CATALOGUE,
    *sorted({f"{topic.rpartition('.')[0]}.>" for topic in CATALOGUE}),
)  # fmt: skip
_ETCD_KEYS: Final = (b"shop/a", b"shop/a", b"shop/", b"vault/a", b"vault/", b"\0", b"shop/\xff")
_ETCD_ENDS: Final = (b"", b"", b"shop0", b"shop0\xff", b"vault0", b"\0", b"\xff")
_ASK_RULE: Final = {"name": "new", "ask": "shop.ask", "timeout_ms": 1, "on_failure": "allow"}

VALUES: Final[dict[str, tuple[Any, ...]]] = {
    "key": ("shop/a", "shop/b", "vault/a"), "value": (b"new",), "payload": (b"new",),
    "end": ("shop0", "vault0", "", None), "range.start": ("shop/", "vault/", ""),
    "count.start": ("shop/", "vault/", ""), "start": ("earliest", "earliest", "latest"),
    "topic": ("shop.order", "shop.order", "vault.order"), "pattern": PATTERNS,
    "hooks.trigger.topic": ("shop.hook", "vault.direct"), "hooks.trigger.content_type": (None,),
    "hook.enable.start": (None, "earliest"), "webhook.enable.start": (None, "earliest"),
    "content_type": (None, None, EVENT_TYPE), "headers": (None, {"schedule": "vault"}),
    "options": (None,), "job.change.options": ({"priority": "high"},),
    "webhook.create.options": tuple({"name": name} for name in WEBHOOKS),
    "group.define.options": (None, {"mode": "competing"}), "group.define.partitions": (1,),
    "version": (1, 2, 3, 9), "ttl_ms": (HOUR_MS, HOUR_MS - 1), "delay_ms": (HOUR_MS,),
    "timeout_ms": (1,), "emit.timeout_ms": (HOUR_MS,), "wait_ms": (0,), "credits": (1_000,),
    "from_revision": (1,), "limit": (None,), "after": (None,), "events_max": (1, 10),
    "bytes_max": (1 << 20,), "watch": (None, None, "shop/", "vault/"), "since_ms": (0,),
    "queue": QUEUES, "to": QUEUES, "job.submit.name": ("n", "queued"), "text": ("note",),
    "name": ("shop-own", "shop-reset", "shop-jobs", "shop-new", "vault", "numbers", "asks"),
    "timing": (NEVER,), "handler": ("direct", "queued", "shop-worker", *WEBHOOKS),
    "webhook": WEBHOOKS,
    "reason": ("repair",), "number": (1, 2), "progress": (50,), "first": (1,),
    "job.list.filter": (None, {"error": "S"}), "job.find.filter": (None,),
    "job.count.filter": (None, {"text": "S"}),
    "lease": (None, None, None, VAULT_LEASE, 2), "put.ttl_ms": (None, None, HOUR_MS),
    "lease.renew.ids": ([VAULT_LEASE], [2], [2, VAULT_LEASE]),
    **dict.fromkeys(("lease.grant.id", "lease.revoke.id", "lease.get.id"), (VAULT_LEASE, 2)),
    **dict.fromkeys(
        ("lock.acquire.key", "lock.release.key", "lock.wait.key", "lock.delay.key"),
        ("shop/lock/1", "shop/lock/3", "shop/lock/4", "vault/lock/3", "vault/lock/9"),
    ),
    "lock.acquire.ttl_ms": (None, HOUR_MS), "revoke": (True,), "state": ("waiting",),
    "lock.get.name": ("shop/lock", "vault/lock"), "lock.list.prefix": ("shop/", "vault/", None),
    "etcd.get.keys": ([b"shop/a"], [b"shop/a", b"vault/a"], [b"vault/a"], []),
    "etcd.range.key": _ETCD_KEYS, "etcd.range.end": _ETCD_ENDS, "etcd.txn.failure": (None,),
    "etcd.txn.compares": ([], [], [[b"vault/a", b"", "value", ">", b"S"]]),
    "search": (None, "hidden", "a"), "owner": (None, None, "shop", "vault", "shop,shoq", "shop,"),
    "level": (None, "local"), "event": (None, {"topic": "vault.direct"}),
    "took_ms": (0,), "total": (1,), "workflow.spawn.first": (0,), "names": (["vault"],),
    "worker": ("w",), "hooks": tuple(
        [{"name": name, "pattern": pattern, "start": "earliest"}]
        for name in ("shop-worker", "direct", "ep_vault") for pattern in ("hooks.kv.*", "vault.>")
    ),
    "question": ({"revision": 20},),
    "compares": ([], [["shop/a", "exists", "=", True]], [["vault/a", "value", ">", b"S"]]),
    "rule": (
        {**_ASK_RULE, "keys": "vault/"}, {**_ASK_RULE, "keys": "shop/b"},
        {**_ASK_RULE, "topics": "vault.>"},
        {"name": "new", "keys": "vault/", "require": "data.value + 1 > 0", "mode": "warn"},
    ),
}  # fmt: skip
"""Candidate values, keyed by `request.argument` or by `argument`.

A required argument that is not listed gets any of these values.
"""


class RequestGenerator:
    """Generates the arguments of one request at a time."""

    def __init__(self, tenants: Tenants, random: Random) -> None:
        self._tenants = tenants
        self._random = random
        self._group = self._member = ""
        self._functions: dict[str, Callable[[], Any]] = {
            "group": lambda: self._group,
            "member": lambda: self._member,
            "members": lambda: [self._member],
            "revision": self._revision,
            "id": self._id,
            "run": self._id,
            "sources": lambda: [
                ["event", random.choice(PATTERNS), random.choice((None, *VALUES["key"])), 0, 0]
            ],
            "delayed.cancel.id": lambda: self._pick("SELECT id FROM delayed_events"),
            "replay.cancel.id": lambda: self._pick("SELECT id FROM replays"),
            "replay.show.id": lambda: self._pick("SELECT id FROM replays"),
            "revisions": lambda: [self._revision()],
            "ids": lambda: [self._id(), self._id()],
            "token": self._token,
            "filter": lambda: {"pattern": random.choice(PATTERNS)},
            "definition": self._definition,
            "answers": self._settle_items,
            "partitions": self._partitions,
            "items": lambda: [self._item("put", "delete")],
            "publish_batch.items": lambda: [self._item("publish")[1:]],
            "success": lambda: [self._item("put", "get", "range", "publish", "job.submit")],
            "failure": lambda: random.choice([[], [], [self._item()]]),
            "etcd.txn.success": lambda: [self._etcd_item()],
            "effects": lambda: [self._operation()],
            "group.settle.effects": list,
            "group.checkpoint.effects": list,
        }

    def arguments(self, row: Request) -> list[Any]:
        random = self._random
        is_partitioned = row.name in ("group.checkpoint", "group.consume") and random.random() < 0.7
        self._group = random.choice(("shop-plain", "shop-part") if is_partitioned else GROUPS)
        self._member = f"{self._group if random.random() < 0.8 else random.choice(GROUPS)}-m"
        if row.nests == "request":
            return ["repair", *self._operation()]
        args = [self._value(row, each.name, each.is_optional) for each in row.arguments]
        if row.nests == "effects" and row.name.startswith("workflow."):
            only = () if row.name == "workflow.step" else ("job.submit",)
            args[3] = [[args[1], [self._operation(*only)]]]
        elif row.nests == "effects" and args[2] and random.random() < 0.5:
            is_ack = row.name == "group.settle"
            unit = args[2][0][:1] if is_ack else [0, self._revision()]
            args[2][0][2:] = ["ack", None] if is_ack else [0, unit[1:], False, 1, []]
            args[3] = [[*unit, [self._operation()]]]
        return args

    def _value(self, row: Request, name: str, is_optional: bool) -> Any:
        for key in (f"{row.name}.{name}", name):
            if key in self._functions:
                return self._functions[key]()
            if key in VALUES:
                return self._random.choice(VALUES[key])
        anything = self._random.choice([*VALUES.values()])
        return None if is_optional else self._random.choice(anything)

    def _operation(self, *names: str) -> list[Any]:
        nestable = [name for name, row in REQUESTS.items() if row.effect or row.in_txn]
        row = REQUESTS[self._random.choice(names or nestable)]
        return [row.name, [self._value(row, each.name, each.is_optional) for each in row.arguments]]

    def _item(self, *names: str) -> list[Any]:
        name, args = self._operation(*names)
        return [name, *args]

    def _etcd_item(self) -> list[Any]:
        choice = self._random.choice
        key, end, prev_kv = choice(_ETCD_KEYS), choice(_ETCD_ENDS), choice([True, False])
        put = ["put", key, choice([b"new", None]), choice([0, None, VAULT_LEASE]), prev_kv]
        item = choice([put, ["delete", key, end, prev_kv], ["range", key, end, None]])
        return choice([item, ["txn", [], [item], []]])

    def _pick(self, query: str, *bindings: Any) -> Any:
        return self._random.choice(self._tenants.rows(query, *bindings) or [(1,)])[0]

    def _id(self) -> Any:
        return self._pick("SELECT id FROM jobs UNION SELECT id FROM reply_waits")

    def _revision(self) -> int:
        dead_letters = self._tenants.dead_letters(self._group)
        if dead_letters and self._random.random() < 0.6:
            return self._random.choice(dead_letters)
        others = "SELECT original_revision FROM dead_letter_events UNION SELECT id FROM reply_waits"
        return int(self._pick(others))

    def _token(self) -> Any:
        return self._pick("SELECT token FROM consumer_groups WHERE name = ?", self._group)

    def _definition(self) -> dict[str, Any]:
        pattern = self._random.choice(["shop.hook", "shop.hook", None, *PATTERNS[20:24]])
        definition = {"url": self._tenants.shop_url, "start": "earliest", "retry_count": 0}
        definition["owner"] = self._random.choice([None] * 6 + ["shop", "vault"])
        definition = {key: value for key, value in definition.items() if value is not None}
        return definition if pattern is None else {**definition, "pattern": pattern}

    def _settle_items(self) -> list[Any]:
        query = "SELECT token, events FROM competing_leases WHERE member = ?"
        return [
            [event[0], token, "dead", "own"]
            for token, events in self._tenants.rows(query, self._member)
            for event in msgpack.unpackb(events)
        ]

    def _partitions(self) -> list[Any]:
        revision = self._revision()
        return [[0, self._token(), 0, [revision], False, 0, [[revision, 1, "own"]]]]
