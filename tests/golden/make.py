"""Create a golden data directory: `python -m tests.golden.make FOLDER`.

Run this once for each new format. Existing directories are never regenerated.

The directory is that of a single node. It has written, overwritten and deleted keys, a key with a
long TTL, a published event, a client session with stored results, groups of both modes, a dead
letter, a delayed event, a retention rule, and a handler that was triggered, disabled and paused.
Later formats add:

- 4: a corrected clock, an event for a fixed time, and events that a group lost
- 5: session owners
- 6: schedules
- 7: jobs
- 8: tokens and audit events
- 9: requests that await a reply, a failing receiver, and a webhook stored in the cluster
- 10: a default role for certificates, the authors of schedules and webhooks, a stream ticket,
  a lease with a key, a lock with a holder and a waiter, erased events, a quota, and a revoked
  certificate
- 11: an idempotency key, the message of a rejection in a session, an alarm, an initial token,
  an operation with a precondition, a token that was created again, and a waiting workflow run
- 12: that run's status, fingerprints and order, its child's origin, and jobs with timed options
- 13: a worker's hook, a hook on keys with a failing key, a key change among the dead letters,
  a reserved key, a result above 64 KiB, a debounced job behind its running version, a timer
  of that run, and a function's schedule
- 14: a chain of events with a source and a raised hop limit, a compared digest, a job that
  takes no options from its definition, an event whose worker was lost, and a group of hooks with
  a timer, a finished call and a waiting one
- 15: a hazard, and a run that waits for its call to that group
- 16: a run that has a fallback, and is dead after its cleanup, of a workflow with a former name;
  a job that was taken from a silent worker, one that is kept within a budget, and an ignored start
- 17: the digests of the runs' inputs, and a dismissed loss
"""

import shutil
import sys
import tempfile
import time
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path

import trio

from cluster.core.machine.access.secrets import generate_token, parse_token
from cluster.core.machine.initial_settings import format_token_hash
from cluster.core.storage.datadir import LOCK
from simulation.node.hook_worker import HookWorker
from tests.harness.ports import free_ports
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.tremula.workflows.workers import fails, suspended
from tremula import Effect, Run, workflow
from tremula.client import ClientOptions, TrioClient, open_trio_client
from tremula.effects import publish_later
from tremula.errors import Rejected, Vetoed
from tremula.runtime.calls.outcomes import DONE, Outcome, Succeeded
from tremula.runtime.tasks.causes import Cause
from tremula.values.read_sets import Range

ALARM_MEMBER_ID = 2**64 - 1
INITIAL_TOKEN = generate_token(bytes)  # all zeros
LATE_S = 3600.0  # how far the node's clock lags at first
DECADE_MS = 10 * 365 * 86_400_000
LONG_WINDOW = f"\n[limits.client]\nidempotency_window = '{DECADE_MS}ms'\n"
NAMED_MS = 2_082_758_400_000  # 2036
HANDLER = """
[[hooks.handlers]]
name = "trials"
pattern = "orders.*"
type = "shell"
command = ["true"]
partitions = 1
max_hops = 20

[[hooks.handlers]]
name = "tell"
pattern = "bills.*"
type = "webhook"
url = "http://127.0.0.1:1/"
backoff = ["1s"]
max_attempts = 6

[[hooks.handlers]]
name = "sorting"
pattern = "letters.*"
type = "shell"
command = ["true"]

[[hooks.handlers]]
name = "mirror"
keys = "key/19"
type = "shell"
command = ["false"]

[[hooks.handlers]]
name = "copy"
pattern = "hooks.kv.write_committed"
filter = 'event.key == "key/18"'
start = "earliest"
type = "shell"
command = ["false"]
max_attempts = 1

[hooks.webhooks]
open_networks = ["127.0.0.0/8"]

[[hooks.schedules]]
name = "declared"
when = "0 4 1 1 *"
zone = "Europe/Riga"
publish = "ticks"
"""


async def make(target: Path) -> None:
    """Run a node for a moment, stop it cleanly and keep its directory."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = RealCluster(Path(folder), names=("a",), settings=HANDLER + LONG_WINDOW)
        node = cluster.nodes["a"]
        # The key history exists only with the etcd port.
        node.settings += f'\n[etcd]\nlisten = "127.0.0.1:{free_ports().client}"\n'
        clock_is_right = node.file.with_suffix(".clock")
        node.program = ("tests.harness.faults.wrong_clock", f"{-LATE_S}/{clock_is_right}")
        credentials = parse_token(INITIAL_TOKEN)
        assert credentials is not None
        node.settings += f'\n[initial]\nadmin_token_hash = "{format_token_hash(credentials)}"\n'
        async with cluster:
            async with connect(cluster, INITIAL_TOKEN) as client:
                await make_losses(client)
                for number in range(20):
                    await client.put(f"key/{number:02}", b"first")
                for number in range(10):
                    await client.put(f"key/{number:02}", b"second")
                for number in range(5):
                    await client.delete(f"key/{number:02}")
                await client.erasures.wait(await client.erasures.start(key="key/00"))
                await client.put("with/ttl", b"for long", ttl=f"{DECADE_MS}ms")
                await client.publish("orders.created", b"{}", key="order-1")
                await make_groups(client)
                await make_switches(client)
                await make_rename(cluster, client)
                clock_is_right.touch()
                await make_time(client)
                await make_schedules(client)
                await make_jobs(client)
                await make_job_options(client)
                await make_job_versions(client)
                await make_worker_hook(client)
                await make_job_definitions(client)
                await make_key_failures(client)
                await make_chain(client)
                await make_older_job(client)
                await make_lost_worker(cluster, client)
                await make_calls(client)
                await client.request("job.hazard", ["mail", "send", "null_value", "format 15"])
                await make_vetoes(client)
                await make_requests(client)
                await make_failure(client)
                await make_webhook(client)
                await make_leases(client)
                await make_etcd(client)
                await make_retries(client)
                await make_run(client)
                await make_calling_run(client)
                await make_undone_run(client)
                await make_suspicion(client)
                await make_retention(client)
                await make_former_token(cluster, client)
                operator = await make_access(client)
                async with connect(cluster, operator) as second:
                    await make_tokens(second)
                await cluster.stop("a")  # before the client can close its session
            shutil.copytree(
                node.data_dir, target, ignore=shutil.ignore_patterns("operator-token", "stamp")
            )
    (target / LOCK).unlink()


def connect(cluster: RealCluster, token: str) -> AbstractAsyncContextManager[TrioClient]:
    return open_trio_client([cluster.endpoint("a")], options=ClientOptions(token=token))


async def make_former_token(cluster: RealCluster, client: TrioClient) -> None:
    """Format 11: let a token send a precondition and leave a lease, then use its name again."""
    grants = ["leases.use", "groups.use:readers", "topics.read:jobs.*"]
    async with connect(cluster, (await client.tokens.create("reused", grants))["token"]) as scoped:
        await scoped.request("group.join", ["readers", "scoped", 3_600_000])
        await scoped.request("lease.grant", [DECADE_MS, 0xD])
    await client.tokens.revoke("reused")
    await client.tokens.create("reused", ["observe"])


async def make_groups(client: TrioClient) -> None:
    """Create groups of both modes, a dead letter, delayed events and a retention rule."""
    for number in range(3):
        await client.publish("jobs.new", b"%d" % number, key="job", message_id=f"job-{number}")
    await client.publish_later("jobs.later", b"{}", delay=f"{DECADE_MS}ms")
    await client.publish_later("jobs.named", b"{}", at_ms=NAMED_MS)
    await client.request("retention.set", ["jobs.>", DECADE_MS, None, None])
    options = {"mode": "competing", "ordered": True}
    for name, more in (("workers", options), ("readers", {"cooldown_ms": 100})):
        await client.request("group.define", [name, "jobs.*", 1, "earliest", 1, more])
        await client.request("group.join", [name, "m", 3_600_000])
    answers = (("ack", None), ("nack", [0, "too early"]), ("dead", "too heavy"))
    for verdict, argument in answers:  # since format 7 the dead letter has both failures
        token, _, items, _ = await client.request("group.fetch", ["workers", "m", 1, 1_000, 0])
        revision = items[0][1][0]
        await client.request(
            "group.settle", ["workers", "m", [[revision, token, verdict, argument]], []]
        )
    await client.request("group.fetch", ["workers", "m", 1, 1_000, 0])


async def make_switches(client: TrioClient) -> None:
    """Trigger a handler, then pause and disable it."""
    triggered = await client.hooks.trigger("orders.tried", b"\xff", content_type="image/png")
    await client.wait_handled("trials", triggered["revision"])
    await client.request("group.pause", ["hook.trials"])
    await client.hooks.disable("trials", reason="for now")


async def make_rename(cluster: RealCluster, client: TrioClient) -> None:
    """Format 13: rename a handler, and merge its partitions."""
    file = cluster.nodes["a"].file
    renamed = 'name = "sorted"\nrenamed_from = "sorting"\npartitions = 2'
    file.write_text(file.read_text().replace('name = "sorting"', renamed))
    await cluster.until_logged("a", " reloaded ")

    async def has_joined() -> bool:
        return any(row["members"] for row in await client.hooks.list(search="sorted"))

    await until(has_joined)


async def make_losses(client: TrioClient) -> None:
    """Format 4: make a group lose events. This runs first, because older events are trimmed too."""
    options = {"protected": False}
    await client.request("group.define", ["careless", "trifles.*", 1, "earliest", 1, options])
    for _ in range(3):
        await client.publish("trifles.new", b"{}")
    await client.request("retention.set", ["trifles.>", None, 1, None])

    async def lost() -> bool:
        return bool((await client.group("careless").describe())["lost"])

    await until(lost, "the group has lost events")
    await client.request("group.dismiss", ["careless"])  # format 17


async def make_time(client: TrioClient) -> None:
    """Format 4: wait until the cluster's clock has been corrected."""

    async def is_right() -> bool:
        revision = await client.publish("clock.read", b"{}")
        events, _, _ = await client.read_events(revision)
        return abs(events[0].wall_ms / 1000 - time.time()) < LATE_S / 2

    await until(is_right, "the cluster's clock is right")


async def make_schedules(client: TrioClient) -> None:
    """Format 6: add a schedule that is run manually and a paused one.

    A third is in the configuration file.
    """
    effects = [["publish", ["ticks", None, b"x"]]]
    await client.request("schedule.add", ["yearly", {"cron": "0 0 1 1 *"}, effects])
    await client.request("schedule.run", ["yearly"])
    await client.request(
        "schedule.add", ["paused", {"cron": "0 3 * * *", "zone": "Europe/Riga"}, effects]
    )
    await client.request("schedule.pause", ["paused"])


async def make_jobs(client: TrioClient) -> None:
    """Format 7: create jobs in every state, and move one."""
    options = [
        {"tags": ["first"]}, {"max_attempts": 1}, {"key": "k"}, {"key": "k"},
        {"delay_ms": DECADE_MS, "unique_key": "u"}, {"priority": "low", "tenant": "t"},
    ]  # fmt: skip
    jobs = []
    for number, each in enumerate(options):
        arguments = ["mail", f"send.{number}", b"{}", "application/json", None, each]
        jobs.append((await client.request("job.submit", arguments))[0])
    await client.request("group.join", ["job.mail", "w", 3_600_000])
    token, _, items, _ = await client.request("group.fetch", ["job.mail", "w", 5, 10_000, 0])
    assert [item[1][0] for item in items] == [jobs[0], jobs[1], jobs[2], jobs[5]]
    answers = [[jobs[0], token, "ack", "7"], [jobs[1], token, "nack", [None, "no such address"]]]
    await client.request("group.settle", ["job.mail", "w", answers, []])
    await client.request("job.note", ["mail", "w", jobs[2], token, 50, "half of it"])
    await client.queue("urgent").define()
    assert await (await client.submit("mail", "send.6", {})).move("urgent")


async def make_job_options(client: TrioClient) -> None:
    """Format 12: create a queue with exponential backoff, and jobs with each timed option."""
    await client.queue("timed").define(backoff="2s", backoff_max="1h")
    for _ in range(2):
        await client.submit("timed", "call", tenant="acme", rate="1/1d", expires=f"{DECADE_MS}ms")
    await client.submit("timed", "index", debounce="300d", deadline=f"{DECADE_MS}ms")


async def make_job_definitions(client: TrioClient) -> None:
    """Format 13: register functions and a schedule, and hold a job for its concurrency."""
    await client.queue("defined").define(lease="1h")
    await client.request("group.join", ["job.defined", "w", 3_600_000])
    function = {"name": "post.*", "options": {"max_attempts": 8}, "concurrency": 1}
    schedule = ["", {"every_ms": 10**13}, b"null", "latest"]
    periodic = {"name": "sweep", "options": {}, "schedules": [schedule]}
    await client.request("job.define", ["defined", "w", [function, periodic], "shop", ["defined"]])
    while await client.request("job.schedule_problems", ["defined"]) is None:  # noqa: ASYNC110
        await trio.sleep(0.05)
    for _ in range(2):
        await client.submit("defined", "post.a", priority="normal")
    await client.request("group.fetch", ["job.defined", "w", 5, 10_000, 0])


async def make_job_versions(client: TrioClient) -> None:
    """Format 13: store a large result, and hold a debounced job behind its running version."""
    large = await client.submit("versions", "report")
    await client.request("group.join", ["job.versions", "w", 3_600_000])
    fetch = ["job.versions", "w", 1, 10_000, 5_000]
    token, *_ = await client.request("group.fetch", fetch)
    outcomes = [[large.id, token, "ack", f'"{"x" * 70_000}"']]
    await client.request("group.settle", ["job.versions", "w", outcomes, []])
    for _ in range(2):
        await client.submit("versions", "index", debounce="1ms")
        await client.request("group.fetch", fetch)


async def make_worker_hook(client: TrioClient) -> None:
    """Format 13: deploy a hook from a worker, which then leaves."""

    async def succeed(*attempt: object) -> Outcome:
        return DONE

    worker = HookWorker([{"name": "in_worker", "pattern": "teams.>"}], succeed)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, client)
        await until(lambda: worker.is_ready, "the worker has joined")
        worker.drain()


async def make_key_failures(client: TrioClient) -> None:
    """Format 13: wait until two hooks have failed for a key, and let a job lose a conflict."""

    async def have_failed() -> bool:
        (progress,) = (await client.hooks.info("mirror"))["key_progress"]
        return bool(progress["failing"] and await client.group("hook.copy").dead_letters())

    await until(have_failed)
    await client.submit("contended", "add")
    async with client.jobs("contended") as jobs:
        job = await anext(jobs)
        await client.queue("contended").pause()
        check = Effect("kv.check", ([["key/17", None]], 60_000))
        with suppress(Rejected):  # format 15: the write puts it into a conflict queue
            await job.complete(effects=[check, Effect("delete", ("key/17",))])


async def make_chain(client: TrioClient) -> None:
    """Format 14: continue a chain as a handler would, beyond the default limit."""
    first = newest = await client.publish("steps.next", b"")
    for hops in range(1, 19):
        cause = Cause(str(client.cluster_id), first, newest, hops, "hook:trials")
        newest = await client._caused_by(cause).publish("steps.next", b"")
    await client.request("txn", [[["key/17", "value", "=", b"first"]], [], []])


async def make_lost_worker(cluster: RealCluster, client: TrioClient) -> None:
    """Format 14: lose a worker during an event."""

    async def vanish(*attempt: object) -> Outcome:
        await own.request("ping")  # the node has then read all of its reports
        worker.disconnect()
        return DONE

    async def has_left() -> bool:
        return not (await client.hooks.info("in_worker"))["members"]

    worker = HookWorker([{"name": "in_worker", "pattern": "teams.>"}], vanish)
    await client.publish("teams.fatal", b"")
    async with connect(cluster, INITIAL_TOKEN) as own:
        await worker.run(own)
    await until(has_left)


async def make_calls(client: TrioClient) -> None:
    """Format 14: call a group, which reads a range and sets a timer. Leave another call waiting."""

    async def hold(*attempt: object) -> Outcome:
        check = Effect("kv.check", ([["seats/", Range.of("seats0", {}, keys_only=True)]],))
        return Succeeded((check, publish_later("seats.free", b"", key="1", delay="300d", name="t")))

    functions = [["seats.free", "free"], ["seats.hold", "hold"]]
    worker = HookWorker([{"name": "seats", "functions": functions}], hold)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(worker.run, client)
        await until(lambda: worker.is_ready, "the worker has joined")
        await client.call("seats", topic="seats.hold", key="1")
        worker.drain()
    await client.request("hook.call", ["seats.hold", "2", b"", None, None, "seats", 86_400_000])


async def make_older_job(client: TrioClient) -> None:
    """Format 14: submit a job as a node does for a client of release 0.5."""
    options = {"no_defaults": True}
    await client.request("job.submit", ["older", "send", b"{}", None, None, options])


async def make_run(client: TrioClient) -> None:
    """Format 11: suspend a run that has a step, a child run, a wait and a buffered signal."""

    @workflow("flows")
    async def flow(run: Run, is_parent: bool) -> int:
        if is_parent:
            run.set_status("started")  # format 12
            await run.step("count", len, "abc")
            await run.child("inner", flow, False)
            with trio.move_on_after(300 * 86_400):  # format 13
                await run.wait_for("flows.paid", key="1", timeout="3650d")
        return 7

    async def is_waiting() -> bool:
        timeline = await handle.timeline()
        return timeline["is_waiting"] and len(timeline["entries"]) == 4

    handle = await client.start_workflow(flow, True, id="1")
    await handle.signal("note", 1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.work, "flows", [flow])
        await until(is_waiting)
        nursery.cancel_scope.cancel()


async def make_calling_run(client: TrioClient) -> None:
    """Format 15: suspend a run whose call waits for a hook."""

    @workflow("flows")
    async def caller(run: Run) -> None:
        await run.call("hold", "seats", topic="seats.hold", key="3")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.work, "flows", [caller])
        await suspended(await client.start_workflow(caller))
        nursery.cancel_scope.cancel()


async def make_undone_run(client: TrioClient) -> None:
    """Format 16: let a run swallow one exception, and die of another after its cleanup."""

    @workflow("flows", retry_after_cleanup=False, renamed_from="unfinished")
    async def undone(run: Run) -> None:
        try:
            raise KeyError
        except KeyError:
            await run.step("default", int)
        try:
            await run.step("charge", int)
            raise KeyError
        finally:
            await run.step("refund", int)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(client.work, "flows", [undone])
        await fails(await client.start_workflow(undone, id="1"), "forced retry")
        await client.start_workflow(undone, id="1")
        nursery.cancel_scope.cancel()


async def make_suspicion(client: TrioClient) -> None:
    """Format 16: let a worker with `overlap` fall silent, and report that another has ended."""
    job = await client.submit("overlapping", "render")
    for member in ("silent", "ended", "idle"):
        await client.request("group.join", ["job.overlapping", member, 3_600_000])
    await client.request("job.worker_ended", ["overlapping", "ended"])
    await client.request("job.heartbeat", ["overlapping", "silent", {"render": True}])
    await client.request("group.fetch", ["job.overlapping", "silent", 1, 10_000, 0])
    while not (await client.request("job.show", ["overlapping", job.id]))["losses"]:  # noqa: ASYNC110
        await trio.sleep(0.1)


async def make_retention(client: TrioClient) -> None:
    """Format 16: let a followed job outlast its queue's `keep`, which charges it to the budget."""
    await client.request("job.set_budget", [2**20])
    function = {"name": "archive", "options": {"keep_ms": 86_400_000}}
    await client.request("job.define", ["overlapping", "idle", [function]])
    job = await client.submit("overlapping", "archive")
    await client.request("job.follow", ["overlapping", job.id])
    await job.cancel()


async def make_requests(client: TrioClient) -> None:
    """Create one request without a reply, and one whose reply has not been fetched."""
    await client.emit("prices.get", b"apples", reply_within="7d")
    answered = await client.emit("prices.get", b"pears", reply_within="7d")
    await client.respond(answered, b"1.20")


async def make_failure(client: TrioClient) -> None:
    """Format 9: make a webhook fail because its receiver is unreachable."""
    await client.publish("bills.sent", b"{}")

    async def has_failed() -> bool:
        return len(await client.request("hooks.history", ["tell"])) > 2

    await until(has_failed, "the webhook has failed repeatedly")


async def make_webhook(client: TrioClient) -> None:
    """Format 9: create a webhook and rotate its secret, and wait for another's delivery record."""
    await client.webhooks.create("https://shop.example/hook", "parcels.>", name="shop")
    await client.webhooks.rotate("ep_shop", overlap="30d")

    async def is_remembered() -> bool:
        return bool(await client.webhooks.deliveries("tell"))

    await until(is_remembered, "the attempt is recorded")


async def make_etcd(client: TrioClient) -> None:
    """Format 10: replace two keys in one etcd transaction, and create a webhook with an owner."""
    for value in (b"first", b"second"):
        puts = [["put", key, value, 0, False] for key in (b"etcd/a", b"etcd/b")]
        await client.request("etcd.txn", [[], puts])
    await client.webhooks.create("https://acme.example/hook", "acme.>", name="main", owner="acme")


async def make_retries(client: TrioClient) -> None:
    """Format 11: store the result of an idempotency key, and the message of a rejection."""
    await client.request("idempotent", ["once", b"", "txn", [[], [["get", "key/05"]]]])
    try:
        await client.put("key/05", b"stale", expected_revision=1)
    except Rejected:
        return
    raise AssertionError("the revision is not stale")


async def make_leases(client: TrioClient) -> None:
    """Format 10: attach a key to a lease, and queue two contenders for a lock."""
    await client.request("lease.grant", [DECADE_MS, 0xA])
    await client.put("with/lease", b"alive", lease=0xA)
    for key in ("backup/b", "backup/c"):
        await client.request("lock.acquire", [key, b"", DECADE_MS])


async def make_vetoes(client: TrioClient) -> None:
    """Format 9: create a veto rule that has refused a write, and a disabled one."""
    rule = {"name": "totals", "keys": "paid/", "require": "json.total > 0", "reason": "no total"}
    await client.request("veto.set", [rule])
    await client.request("veto.set", [{**rule, "name": "off", "mode": "warn"}])
    await client.request("veto.disable", ["off"])
    try:
        await client.put("paid/1", b'{"total": 0}')
    except Vetoed:
        return
    raise AssertionError("the rule is not active")


async def make_access(client: TrioClient) -> str:
    """Format 8: create a role and a token for the operator."""
    await client.tokens.set_role("deploys", ["keys.write:app/"])
    created = await client.tokens.create("operator", roles=["admin"], expires="never")
    return str(created["token"])


async def make_tokens(client: TrioClient) -> None:
    """Format 8: create tokens in every state, and a certificate with its own grants."""
    await client.tokens.set_certificate_role("reader")  # format 10
    await client.tokens.create_ticket("orders.>", key="42")  # format 10, and 16 for the key
    await client.tokens.revoke_certificate("stolen", "ab" * 32)  # format 10
    await client.tokens.create("ci", ["observe"], roles=["deploys"], quota_bytes=1_000)
    await client.tokens.rotate("ci", overlap="30d")
    await client.tokens.create("old", ["observe"])
    await client.tokens.revoke("old")
    await client.request("etcd.alarm", [ALARM_MEMBER_ID, True])  # format 11
    await client.tokens.create("web", roles=["reader"], is_certificate=True)


if __name__ == "__main__":
    trio.run(make, Path(sys.argv[1]))
