"""One valid call of every request, and the state that makes it valid."""

from collections.abc import Awaitable, Callable
from enum import Enum
from hashlib import sha256
from typing import Any

SendRequest = Callable[..., Awaitable[Any]]

HOUR_MS = 3_600_000
JSON = "application/json"
EVENT = ["orders.new", "k", b"{}", JSON, {"h": "v"}, {"message_id": "m", "schema_version": "1"}]
JOB_OPTIONS = {
    "priority": "high", "delay_ms": HOUR_MS, "key": "k", "concurrency_key": "c", "concurrency": 2,
    "tenant": "t", "unique_key": "u", "unique_ms": HOUR_MS, "if_exists": "replace", "tags": ["a"],
    "timeout_ms": HOUR_MS, "max_attempts": 3, "backoff_ms": [10], "max_age_ms": HOUR_MS,
}  # fmt: skip
JOB = ["mail", "send", b"{}", JSON, {"h": "v"}, JOB_OPTIONS]
TXN = [
    [["app/k", "version", ">", 0], ["app/k", "value", "!=", b"x"]],
    [["put", "app/t", b"v", HOUR_MS], ["get", "app/k"], ["range", "app/", "app0", 5, None, False]],
    [["publish", *EVENT], ["job.submit", *JOB], ["delete", "app/t", 0]],
]
EFFECTS = [["put", ["app/e", b"v"]], ["txn", TXN], ["job.submit", JOB], ["publish", EVENT]]
TIMING = {"when": "0 3 * * *", "zone": "Europe/Paris", "jitter_ms": 5, "excluded": ["2030-01-01"]}
GROUP_OPTIONS = {"mode": "competing", "lease_ms": HOUR_MS, "backoff_ms": [10], "ordered": False}
RULE = {"name": "size", "keys": "app/", "require": "data.is_create || true", "mode": "enforce"}
Id = Enum(
    "Id",
    "DEAD EVENT JOB LEASE JOB_LEASE WAITING DELAYED REQUEST UNSENT HOOK TOKEN URL ADDRESS ERASURE",
)
"""Placeholders for values that are known only once the state exists."""
WEBHOOK = {
    "url": Id.URL, "pattern": "unused.>", "filter": 'event.key == "k"', "timeout": "1s",
    "headers": {"x-a": "b"}, "body": '{"k": "{text}"}', "retry_pauses": ["1s"],
    "final_statuses": [400], "rate_limit": "10/s", "disable_after": "1h", "start": "latest",
    "order_by": "key", "concurrency": 2, "priority": 5, "token": "t", "on_failure": "skip",
}  # fmt: skip
RUN = ["job.mail", Id.JOB, Id.JOB_LEASE]
CALL = [1, False, False, True, [["step", 1]]]
SOURCES = [["event", "orders.*", "k", 1, 1], ["signal", "go", None, None, None]]
CHILDREN = [[Id.JOB, [["job.submit", [*JOB[:5], {"delay_ms": HOUR_MS}]]]]]
DEAD_LETTERS = [[Id.EVENT, 1, "failed"]]
PROGRESS = [0, Id.TOKEN, 0, [Id.DEAD, Id.EVENT], False, 1, DEAD_LETTERS, [], [[Id.DEAD, 1, 1, 1]]]
SETTLE_ITEMS = [[Id.EVENT, Id.LEASE, "ack", None], [Id.DEAD, Id.LEASE, "nack", [10, "why"]]]
QUERY = {"pattern": "orders.>", "key": "k", "actor": "a", "correlation_id": 1, "from_ms": 1}
JOBS = {
    "state": "ready",
    "name": "send",
    "tag": "a",
    "key": "k",
    "error": "e",
    "text": "t",
    "from_ms": 0,
    "runs": False,
}
GRANTS = ["keys.read:app/", "topics.read:orders.>", "jobs.work:mail*"]
EXAMPLES: dict[str, list[Any]] = {
    "put": ["app/k", b"v", HOUR_MS, None],
    "delete": ["app/gone", 0],
    "increment": ["app/count", -2, HOUR_MS],
    "kv.check": [
        [["app/missing", None], ["app/gone", 0], ["app/y", ["app/z", 0, 0, sha256().digest()]]],
        1_000,
        [0],
    ],
    "batch": [
        [
            ["put", "app/b", b"v", HOUR_MS, None],
            ["put", "app/l", b"v", None, None, 1],
            ["delete", "app/b"],
            ["put", "app/l", b"v", None, None, None, True],
            ["increment", "app/b", 3],
        ]
    ],
    "txn": [*TXN, [f"00-{'1' * 32}-{'1' * 16}-01"] * len(TXN[1])],
    "get": ["app/k", "local"],
    "range": ["app/", "app0", 10, "app/a", False, "linearizable"],
    "count": ["app/", "app0"],
    "etcd.txn": [
        [[b"app/", b"app0", "version", ">", 0]],
        [
            ["put", b"app/e", b"v", 1, True],
            ["range", b"app/", b"app0", {"limit": 2, "sort": "mod", "revision": 0}],
            [
                "txn",
                [[b"app/k", b"", "value", "=", b"v"]],
                [["delete", b"app/x", b"app/y", True]],
                [],
            ],
        ],
        [["put", b"app/k", None, None, False]],
    ],
    "etcd.get": [[b"app/a", b"app/b"], "local"],
    "etcd.range": [b"app/", b"app0", {"limit": 2, "descending": True, "min_mod": 1}, "local"],
    "etcd.compact": [1],
    "etcd.hash": [0, "local"],
    "etcd.alarm": [1, False],
    "etcd.watches": [1_000],
    "etcd.watch": [b"app/", b"app0", 1, 1, ["prev_kv"]],
    "etcd.progress": [1],
    "etcd.leases": [[1]],
    "etcd.raise_revision": [1],
    "lease.grant": [HOUR_MS, 3],
    "lease.renew": [[1, 99]],
    "lease.revoke": [2],
    "lease.get": [1],
    "lease.list": [0, 10],
    "lock.acquire": ["app/lock/6", b"v", HOUR_MS, {"kind": "semaphore", "limit": 2, "wait": True}],
    "lock.release": ["app/lock/5", True],
    "backup.start": [False],
    "backup.read": [0],
    "lock.delay": ["app/lock/4"],
    "lock.wait": ["app/lock/4", 1, "waiting", 1],
    "lock.get": ["app/lock", 0, 10],
    "lock.list": ["app/", "app/a", 10],
    "publish": EVENT,
    "publish_batch": [[EVENT]],
    "publish_later": [*EVENT, HOUR_MS, None],
    "delayed.cancel": [Id.DELAYED],
    "subscribe": ["hooks.kv.>", ["time", 1], 1, "app/"],
    "credit": [1, 1],
    "cancel": [1],
    "events.read": [1, "orders.>", 10],
    "events.get": [Id.EVENT],
    "events.kept": [1, "orders.>"],
    "events.query": [QUERY, 1, 10, True],
    "events.trace": [Id.EVENT, 10],
    "topics.list": ["a", 10],
    "delayed.list": [0, 10],
    "emit": [*EVENT, HOUR_MS],
    "respond": [Id.REQUEST, b"{}", JSON, {"h": "v"}],
    "hook.call": [*EVENT[:5], Id.HOOK, HOUR_MS],
    "call.wait": [Id.EVENT, 1],
    "timers.list": [Id.HOOK, "k", 0, 10],
    "reply.wait": [Id.EVENT, 1],
    "reply.forget": [Id.EVENT, True],
    "session.close": [99],
    "idempotency.attach": ["a reply"],
    "group.define": ["spare", "orders.>", 1, ["time", 1], 1, GROUP_OPTIONS],
    "group.remove": ["spare"],
    "group.join": ["parts", "n", HOUR_MS, "o", False],
    "group.keepalive": ["m"],
    "group.renew": [["m"]],
    "group.leave": ["n", "parts"],
    "group.checkpoint": ["parts", "m", [PROGRESS], [[0, Id.DEAD, EFFECTS, []]]],
    "group.consume": ["parts", "m", 1, True],
    "group.fetch": ["shop", "m", 1, 1_000, 0, True, True],
    "group.ack": ["shop", "m", [[1, [Id.EVENT]]]],
    "group.settle": ["shop", "m", SETTLE_ITEMS, [[Id.EVENT, EFFECTS]]],
    "group.seek": ["spare", ["time", 1]],
    "group.pause": ["spare"],
    "group.dismiss": ["spare"],
    "group.resume": ["spare"],
    "group.skip": ["parts", Id.DEAD],
    "group.discard": ["shop", [Id.EVENT]],
    "group.describe": ["shop"],
    "group.lost": ["shop"],
    "group.list": ["a", 10, None, "o"],
    "hooks.list": [True, "a", 10, "o"],
    "webhook.list": [None, "a", 10, "o", "acme"],
    "totals": [],
    "dlq.list": ["shop", 0, 10],
    "dlq.show": ["shop", Id.DEAD],
    "dlq.edit": ["shop", Id.DEAD, b"{}", JSON, {"h": "v"}],
    "dlq.redrive": ["shop", [Id.EVENT]],
    "erasure.start": ["app/erased", None, None],
    "erasure.get": [Id.ERASURE],
    "erasure.watch": [Id.ERASURE, 1],
    "erasure.list": [10],
    "replay.start": ["shop", 1, Id.EVENT, {"pattern": "orders.>", "key": "k", "rate_per_s": 10}],
    "replay.cancel": [1],
    "replay.show": [1],
    "retention.set": ["old.>", HOUR_MS, 1_000, 1 << 30],
    "usage.keys": ["app/", 5],
    "usage.topics": ["orders.>", 5],
    "retention.delete": ["old.>"],
    "retention.cap": [1 << 30, 1 << 40],
    "capture.set": ["app/c", "truncated", 10],
    "capture.delete": ["app/c"],
    "job.submit": JOB,
    "job.cancel": ["mail", [Id.WAITING], 10],
    "job.retry": ["mail", [Id.WAITING]],
    "job.preview": ["mail", [Id.WAITING]],
    "job.change": ["mail", [Id.WAITING], {"priority": "low", "delay_ms": HOUR_MS}],
    "job.move": ["mail", [Id.WAITING], "other"],
    "job.define": [
        "mail",
        "m",
        [
            {"name": "defined.*", "options": {"key": "k"}, "concurrency": 1},
            {"name": "periodic", "options": {}, "schedules": [["a", TIMING, b"{}", "all"]]},
        ],
        "shop",
        ["mail"],
    ],
    "job.schedule_problems": ["mail"],
    "job.note": ["mail", "m", Id.JOB, Id.JOB_LEASE, 50, "text"],
    "job.output": ["mail", Id.JOB, Id.JOB_LEASE, "", 0, 0, '["text"]'],
    "job.follow": ["mail", Id.JOB],
    "job.heartbeat": ["mail", "m", {"send": True}],
    "job.worker_ended": ["mail", "gone"],
    "job.give_back": ["mail", "m", Id.JOB_LEASE, [Id.WAITING], 1],
    "job.set_budget": [2**30],
    "job.show": ["mail", Id.JOB],
    "job.list": ["mail", JOBS, 0, 10],
    "job.count": ["mail", JOBS],
    "job.find": ["mail", JOBS, 0],
    "job.wait": ["mail", Id.JOB, 1],
    "queue.define": [
        "other",
        {"backoff_ms": [10], "keep_ms": 10, "rate_jobs": 1, "rate_ms": 1},
    ],
    "workflow.show": ["mail", Id.JOB, 0, 10],
    "workflow.watch": ["mail", Id.JOB, [1], False, 1],
    "workflow.children": ["mail", Id.JOB, 1, 0, 10],
    "workflow.signal": ["mail", "go", b"{}", JSON, {"h": "v"}, Id.JOB],
    "workflow.begin": RUN,
    "workflow.step": [*RUN, [[Id.JOB, EFFECTS[:1]]], "step", False, 1, "1", None, 10, CALL],
    "workflow.wait": [*RUN, "wait", SOURCES, HOUR_MS, CALL, None],
    "workflow.call": [*RUN, [[Id.JOB, [["hook.call", [*EVENT[:5], Id.HOOK, HOUR_MS]]]]], "c", CALL],
    "workflow.spawn": [*RUN, CHILDREN, "children", 0, 1, CALL],
    "workflow.restart": [*RUN, CHILDREN, SOURCES],
    "workflow.abort": [*RUN, ["step"], False, False],
    "workflow.cleanup": [*RUN, "undo", "step", [7, False, True, False, [], False, [1]]],
    "workflow.interrupt": [*RUN, "interrupted", "step", 1, 1, CALL],
    "workflow.withdraw": [*RUN, "wait"],
    "workflow.rename": [*RUN, "wait", "renamed"],
    "workflow.tag": [*RUN, ["pay_1"]],
    "workflow.note": [*RUN, [["step", 1]], [["step", "a warning"]], "1", HOUR_MS],
    "queue.remove": ["other"],
    "queue.show": ["mail"],
    "queue.definitions": ["mail"],
    "queue.prune": ["mail"],
    "queue.history": ["mail"],
    "queue.list": ["a"],
    "schedule.add": [
        "spare",
        TIMING,
        EFFECTS,
        {"missed": "none", "times": 2, "pause_after": 1},
    ],
    "schedule.remove": ["spare"],
    "schedule.pause": ["nightly"],
    "schedule.resume": ["nightly"],
    "schedule.run": ["nightly", 1, 86_400_000],
    "schedule.list": ["a", 10],
    "schedule.show": ["nightly"],
    "schedule.next": ["nightly", 3],
    "hook.settings": [{"publish_topics": [">"]}],
    "hook.enable": [Id.HOOK, "latest"],
    "hook.disable": [Id.HOOK, "why"],
    "hook.forget": ["gone"],
    "hook.worker_ended": [b"secret"],
    "hook.release": ["gone"],
    "hook.resync": ["gone", True],
    "hook.retry": [Id.HOOK],
    "hook.give_up": [Id.HOOK, 1],
    "hook.dismiss": ["gone"],
    "hook.dismiss_hazards": ["gone"],
    "job.hazard": ["mail", "send", "null_value", "use delete"],
    "hooks.attach": [
        "w",
        [{"name": "own", "pattern": "unused.b", "timeout": "1s"}],
        False,
        [b"secret", 1, [["own", 1, 1, 1, "ended"]]],
    ],
    "hooks.report": [1, [["heartbeat", 1]]],
    "hooks.info": [Id.HOOK],
    "hooks.metrics": [Id.HOOK],
    "hooks.map": [Id.HOOK, True],
    "hooks.story": ["k", 1000, 10],
    "hooks.history": [Id.HOOK, 10],
    "hooks.explain": [{"topic": "unused.a", "payload": {"a": 1}, "key": "k", "handler": Id.HOOK}],
    "hooks.wait": [Id.HOOK, Id.EVENT, 1],
    "hooks.flush": [Id.HOOK, 1],
    "hooks.test": [Id.HOOK, 1, Id.EVENT, {"run": False, "policy": {"retry_count": 2}, "limit": 5}],
    "hooks.trigger": ["hooks.kv.write_committed", {"key": "k", "value": "v"}, "k", None],
    "webhook.create": [WEBHOOK, {"name": "spare", "signature": "v1", "verify": False}],
    "webhook.update": [Id.HOOK, WEBHOOK, {"verify": False}],
    "webhook.rotate": [Id.HOOK, 0, "whsec_" + "A" * 32],
    "webhook.enable": [Id.HOOK, "latest"],
    "webhook.delete": ["ep_spare"],
    "webhook.show": [Id.HOOK],
    "webhook.test": [Id.HOOK, {"topic": "unused.a", "key": "k", "payload": {"a": 1}}],
    "webhook.deliveries": [Id.HOOK, 5, 10],
    "webhook.answer": [Id.HOOK, 1],
    "webhook.request": [Id.HOOK, 1],
    "webhook.resend": [Id.HOOK, Id.UNSENT],
    "webhook.recover": [Id.HOOK, 1],
    "veto.set": [{**RULE, "name": "spare", "keys": "none/", "reason": "no", "timeout": "1s"}],
    "veto.remove": ["spare"],
    "veto.enable": ["spare"],
    "veto.disable": ["spare"],
    "veto.override": ["why", "txn", TXN],
    "token.create": ["new", GRANTS, ["reader"], HOUR_MS, False, 1 << 20],
    "token.change": ["spare", GRANTS, ["reader"], HOUR_MS, 1 << 20],
    "token.rotate": ["spare", HOUR_MS, HOUR_MS],
    "token.revoke": ["new"],
    "token.list": ["a"],
    "token.show": ["spare"],
    "ticket.create": ["orders.>", HOUR_MS, None, "order-"],
    "ticket.check": ["trt_unknown"],
    "role.set": ["spare", GRANTS],
    "role.remove": ["spare"],
    "certificate_role.set": ["reader"],
    "certificate.revoke": ["ann", "5e" * 32],
    "certificate.revoked": ["00" * 32],
    "member.add": ["b", Id.ADDRESS, "why"],
    "member.promote": ["b"],
    "member.remove": ["b", ["solo", "b"]],
    "member.health": [["solo"]],
    "upgrade.confirm": [],
    "leader.transfer": ["b"],
    "backup.resume": [],
}
FOLLOW_UPS: dict[str, tuple[str, list[Any]]] = {
    "webhook.create": ("publish", ["unused.a", "k", b"{}"]),
    "webhook.update": ("publish", ["unused.a", "k", b"{}"]),
    "schedule.add": ("schedule.run", ["spare"]),
    "job.submit": ("job.list", ["mail"]),
    "dlq.edit": ("dlq.list", ["shop"]),
    "veto.set": ("put", ["none/k", b"{}"]),
}
"""Requests that make the node use a fuzzed definition that it has accepted."""


async def prepare(call: SendRequest, address: str) -> dict[str, list[Any]]:
    """Fill a new cluster with one of everything, and return the arguments for each request."""
    url = f"http://{address}"
    await call("put", "app/k", b"v")
    for lease_id in (1, 2):
        await call("lease.grant", HOUR_MS, lease_id)
        await call("put", f"app/leased/{lease_id}", b"v", None, None, lease_id)
    for key in ("app/lock/4", "app/lock/5"):
        await call("lock.acquire", key, b"v", HOUR_MS, {"kind": "semaphore", "limit": 2})
    await call("group.define", "parts", "orders.>", 1, "latest", 1)
    await call("group.define", "shop", "orders.>", 1, "latest", 1, GROUP_OPTIONS)
    dead, event = [await call("publish", *EVENT[:5]) for _ in range(2)]
    job, _ = await call("job.submit", *JOB[:5])
    await call("queue.define", "mail", {"lease_ms": HOUR_MS})
    await call("queue.define", "other")
    for group in ("parts", "shop", "job.mail"):
        await call("group.join", group, "m", HOUR_MS)
    lease, *_ = await call("group.fetch", "shop", "m", 2, 1_000)
    job_lease, *_ = await call("group.fetch", "job.mail", "m", 1, 1_000)
    await call("group.settle", "shop", "m", [[dead, lease, "dead", "no"]], [])
    (partition,) = (await call("group.describe", "parts"))["partitions"]
    waiting, _ = await call("job.submit", *JOB)
    delayed = await call("publish_later", *EVENT[:5], None, HOUR_MS)
    request = await call("emit", "prices.get", *EVENT[1:5], None, HOUR_MS)
    unsent = await call("publish", "unused.a", None, b"")
    await call("schedule.add", "nightly", TIMING, EFFECTS[:1])
    hook = (await call("webhook.create", {**WEBHOOK, "url": url}, {"name": "w"}))["webhook"]
    await call("role.set", "spare", ["observe"])
    await call("token.create", "spare", ["observe"])
    await call("retention.set", "old.>", HOUR_MS)
    token = partition["token"]
    values = (
        dead,
        event,
        job,
        lease,
        job_lease,
        waiting,
        delayed,
        request,
        unsent,
        hook,
        token,
        url,
        address,
        await call("erasure.start", "app/erased"),
    )
    return _substitute_ids(EXAMPLES, dict(zip(Id, values, strict=True)))


def _substitute_ids(value: Any, ids: dict[Id, Any]) -> Any:
    if isinstance(value, list):
        return [_substitute_ids(each, ids) for each in value]
    if isinstance(value, dict):
        return {key: _substitute_ids(each, ids) for key, each in value.items()}
    return ids[value] if isinstance(value, Id) else value
