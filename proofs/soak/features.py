"""One use of each feature, with a check of its result. A function raises if the use failed."""

import hmac
import json
import os
import time
from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Any, Final, NamedTuple

import trio

from proofs.soak.site import SECRET, Site, unique
from tests.harness.servers.collector import decode_spans
from tremula.client import TrioClient
from tremula.effects import compare, get, publish, put
from tremula.errors import Vetoed

Use = Callable[[Site, TrioClient, int], Awaitable[None]]
"""Gets the site, the client of one of the nodes in turn, and the number of this use."""


class Feature(NamedTuple):
    use: Use
    interval_s: float | None  # None: an administrative task, which runs now and then


FEATURES: Final[dict[str, Feature]] = {}


def feature(interval_s: float | None) -> Callable[[Use], None]:
    return lambda use: FEATURES.update({use.__name__: Feature(use, interval_s)})


async def eventually(condition: Callable[[], Any]) -> Any:
    """Poll slowly, to save CPU time. The caller has the deadline."""
    while True:
        await trio.sleep(0.5)
        found = condition()
        if found := await found if isinstance(found, Awaitable) else found:
            return found


async def _handled(client: TrioClient, topic: str, traceparent: str | None = None) -> None:
    name = unique()
    revision = await client.publish(topic, name, key=name, traceparent=traceparent)
    async with client.watch(f"done/{name}", revision) as changes:
        await anext(changes)


@feature(2)
async def keys(site: Site, client: TrioClient, number: int) -> None:
    key, value = f"kv/{number % 200}", os.urandom(200)
    await client.put(key, value)
    assert (await client.get(key)).value == value
    if number % 5 == 0:
        await client.range(prefix="kv/", limit=20)
        await client.delete(key)


@feature(7)
async def ttls_and_watches(site: Site, client: TrioClient, number: int) -> None:
    key = f"ttl/{unique()}/"
    revision = await client.put(key, b"", ttl="1s")
    async with client.watch(key, revision + 1) as changes:
        await anext(changes)
    assert await client.get(key) is None


@feature(7)
async def transactions(site: Site, client: TrioClient, number: int) -> None:
    revision = await client.put("txn", b"")
    unchanged = [compare("txn", "mod_revision", "=", revision)]
    assert (
        await client.txn(unchanged, [put("txn", b"1"), publish("txn.done", b""), get("txn")])
    ).succeeded


@feature(9)
async def leases(site: Site, client: TrioClient, number: int) -> None:
    key = f"leased/{unique()}"
    async with client.lease("30s") as lease:
        await client.put(key, b"", lease=lease)
        await client.leases.renew(lease)
    assert await client.get(key) is None


@feature(9)
async def locks(site: Site, client: TrioClient, number: int) -> None:
    async def hold(each: TrioClient) -> None:
        async with each.lock("soak"):
            await trio.sleep(0.1)

    async with trio.open_nursery() as nursery:
        for each in site.clients[:2]:
            nursery.start_soon(hold, each)


@feature(2)
async def publishes(site: Site, client: TrioClient, number: int) -> None:
    """Publish enough events to fill the caches of recent events within the warm-up."""
    events = [publish(f"plain.{n}", b"x" * 100, message_id=unique()) for n in range(40)]
    await client.publish_batch(events)


@feature(9)
async def delayed_events(site: Site, client: TrioClient, number: int) -> None:
    revision = await client.publish("delayed.before", b"")
    await client.publish_later("delayed.due", b"", delay="1s")
    async with client.subscribe("delayed.due", revision) as events:
        await anext(events)


@feature(9)
async def request_reply(site: Site, client: TrioClient, number: int) -> None:
    assert (await client.emit_and_wait("ask.price", b"pears", timeout="30s")).payload == b"pears"


async def _consume(client: TrioClient, group: str) -> None:
    last = [await client.publish(f"{group}.new", b"", key=str(n)) for n in range(2)][-1]
    async with client.group(group).consume() as consumer:
        while (await anext(consumer)).revision != last:
            pass


@feature(9)
async def partitioned_groups(site: Site, client: TrioClient, number: int) -> None:
    await _consume(client, "partitioned")


@feature(9)
async def competing_groups(site: Site, client: TrioClient, number: int) -> None:
    await _consume(client, "competing")


@feature(3)
async def python_handlers(site: Site, client: TrioClient, number: int) -> None:
    await _handled(client, "python.sync" if number % 2 else "python.async")


@feature(9)
async def shell_handlers(site: Site, client: TrioClient, number: int) -> None:
    mark, output = f"run-{unique()}.", site.folder / "shell.out"
    await client.publish("shell.run", mark, content_type="text/plain")
    await eventually(lambda: output.exists() and mark in output.read_text())


@feature(10)
async def file_handlers(site: Site, client: TrioClient, number: int) -> None:
    mark, files = unique(), [site.folder / f"file-{name}.out" for name in site.cluster.nodes]
    await client.put("file", mark)
    await eventually(lambda: all(each.exists() and each.read_text() == mark for each in files))


@feature(10)
async def dead_letters(site: Site, client: TrioClient, number: int) -> None:
    name, group = unique(), client.group("hook.failing")
    await client.publish("python.failing", name)
    revisions = [each["revision"] for each in await eventually(group.dead_letters)]
    await group.redrive(revisions)
    await eventually(lambda: client.get(f"done/{name}"))


@feature(7)
async def node_jobs(site: Site, client: TrioClient, number: int) -> None:
    if number % 2:
        await _handled(client, "python.job")
    else:
        assert await (await client.submit("nodes", "echo", number)).wait() == number


@feature(9)
async def worker_jobs(site: Site, client: TrioClient, number: int) -> None:
    submitted = await client.submit("workers", "send")
    async with client.jobs("workers") as jobs:
        while (job := await jobs.take()).id != submitted.id:
            await job.complete()  # left by a use that failed
        await job.progress(50, "half")
        await job.complete("sent")
    assert await submitted.wait() == "sent"


@feature(15)
async def schedules(site: Site, client: TrioClient, number: int) -> None:
    async with client.subscribe("timed.tick") as events:
        await anext(events)


@feature(1)
async def outgoing_webhooks(site: Site, client: TrioClient, number: int) -> None:
    """Send often enough to fill the history of deliveries within the warm-up."""
    site.receiver.received.clear()
    await client.publish("outgoing.order", b"{}", content_type="application/json")
    await eventually(lambda: site.receiver.received)


@feature(9)
async def incoming_webhooks(site: Site, client: TrioClient, number: int) -> None:
    """A node remembers each delivery for days, so most of these are repetitions."""
    body = json.dumps({"push": number % 150}).encode()
    signature = hmac.digest(SECRET.encode(), body, sha256).hex()
    headers = {"X-Hub-Signature-256": f"sha256={signature}", "X-GitHub-Event": "push"}
    async with site.http(number) as http:
        (await http.post("/hooks/github", content=body, headers=headers)).raise_for_status()


@feature(9)
async def veto_rules(site: Site, client: TrioClient, number: int) -> None:
    await client.put("orders/1", '{"total": 1}')
    try:
        await client.put("orders/1", '{"total": 0}')
    except Vetoed:
        return
    raise AssertionError("the rule let an invalid write pass")


@feature(9)
async def forwarding(site: Site, client: TrioClient, number: int) -> None:
    revision = await site.target_client.publish("before", b"")
    await client.publish("forwarded.order", b"")
    async with site.target_client.subscribe("forwarded.>", revision) as events:
        await anext(events)


@feature(15)
async def tokens(site: Site, client: TrioClient, number: int) -> None:
    token = (await client.tokens.rotate("rotated", overlap="1s"))["token"]
    async with site.http(number, token) as http:
        (await http.get("/api/v1/kv?prefix=kv/&limit=1")).raise_for_status()
        assert (await http.put("/api/v1/kv/forbidden")).status_code == 403


@feature(15)
async def quotas(site: Site, client: TrioClient, number: int) -> None:
    """Exhaust a quota, and lift it."""
    await client.tokens.change("metered", quota_bytes=1)
    async with site.http(number, site.metered_token) as http:
        responses = [await http.put("/api/v1/kv/metered", content=b"x") for _ in range(2)]
        assert responses[-1].status_code == 429, responses[-1].text
        await client.tokens.change("metered", quota_bytes=1 << 30)
        (await http.put("/api/v1/kv/metered", content=b"x")).raise_for_status()


@feature(7)
async def http_api(site: Site, client: TrioClient, number: int) -> None:
    async with site.http(number) as http:
        (await http.put("/api/v1/kv/http", content=str(number))).raise_for_status()
        assert (await http.get("/api/v1/kv/http")).text == str(number)


@feature(9)
async def server_sent_events(site: Site, client: TrioClient, number: int) -> None:
    """The client disconnects in the middle of the stream."""
    path = "/api/v1/events/stream?pattern=plain.0"
    async with site.http(number) as http, http.stream("GET", path) as response:
        received = b""
        while b"data:" not in received:  # httpx's generators cannot be abandoned under trio
            received += await response.extensions["network_stream"].read(4096)


@feature(9)
async def connections(site: Site, client: TrioClient, number: int) -> None:
    async with site.cluster.client("abc"[number % 3]) as new:
        await new.put("connected", b"")


@feature(10)
async def metrics(site: Site, client: TrioClient, number: int) -> None:
    async with site.http(number) as http:
        port = site.cluster.nodes["abc"[number % 3]].ports.http
        (await http.get(f"http://127.0.0.1:{port}/metrics")).raise_for_status()


@feature(20)
async def retention(site: Site, client: TrioClient, number: int) -> None:
    """Wait for the removal of an event that was published at the start of this use."""
    revision = await client.publish("retained", b"")
    while await client.event(revision) is not None:  # noqa: ASYNC110 - nothing announces it
        await trio.sleep(5)


@feature(9)
async def tracing(site: Site, client: TrioClient, number: int) -> None:
    trace_id = os.urandom(16).hex()
    site.collector.received.clear()
    await _handled(client, "python.job", f"00-{trace_id}-{'1' * 16}-01")
    async with site.http(number) as http:
        await http.get("/api/v1/whoami", headers={"traceparent": f"00-{trace_id}-{'1' * 16}-01"})

    def names() -> set[str]:
        return {s.name for s in decode_spans(site.collector.received) if s.trace_id == trace_id}

    await eventually(lambda: len(names()) == 4)  # publish, handler, job and HTTP request


@feature(None)
async def manual_backups(site: Site, client: TrioClient, number: int) -> None:
    file = site.folder / f"manual-{number}.backup"
    try:
        await site.cli("backup", "create", file)
        await site.cli("backup", "verify", file)
    finally:
        file.unlink(missing_ok=True)


@feature(None)
async def scheduled_backups(site: Site, client: TrioClient, number: int) -> None:
    since = time.time() - 2 * site.backup_interval_s
    await eventually(lambda: any(f.stat().st_mtime > since for f in site.folder.glob("*/*.backup")))


@feature(None)
async def usage(site: Site, client: TrioClient, number: int) -> None:
    await site.cli("usage")


@feature(None)
async def reclaiming_space(site: Site, client: TrioClient, number: int) -> None:
    await site.cli("defrag")


@feature(None)
async def erasure(site: Site, client: TrioClient, number: int) -> None:
    key = f"secrets/{unique()}"
    await client.put(key, b"password")
    await client.delete(key)
    await site.cli("erase", "key", key, "--yes")


@feature(None)
async def certificate_renewal(site: Site, client: TrioClient, number: int) -> None:
    await site.cli("certs", "renew", "--dir", site.cluster.certificates, *site.cluster.nodes)


@feature(None)
async def support_bundles(site: Site, client: TrioClient, number: int) -> None:
    file = site.folder / f"support-{number}.tar.gz"
    await site.cli("support-bundle", file)
    file.unlink()
