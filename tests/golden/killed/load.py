"""Put a cluster under load, back it up, and kill it: `python load.py FORMAT FOLDER NODE...`.

make.py runs this with the packages of an old release, so it uses only what all of them have, and
nothing else from `tests`. Each NODE is `PID:PORT`.

A *round* runs every story at once. The backup follows the first round. One follower is killed in
the second, so that today's code must apply the rest to its state. In the last round, the other
follower is stopped, the leader appends entries that it cannot commit, and both are killed.

The stories favour requests that assign ids, and those that later formats apply differently.
"""

import hashlib
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import trio

FORMAT = int(sys.argv[1])
if FORMAT >= 11:
    import flows

    from tremula import Rejected, open_trio_client
else:
    from cluster.client import open_client as open_trio_client
    from cluster.errors import Rejected

HOST = "127.0.0.1"
DECADE_MS = 10 * 365 * 86_400_000
HOUR_MS = 3_600_000
JSON = "application/json"
MEMBER = "old"
BACKUPS_SINCE = 10
COMMIT_S = 1.5  # a node commits its state once a second


class Node(NamedTuple):
    pid: int
    port: int


class Recorder:
    """Sends requests, and keeps the record that archive.py describes."""

    def __init__(self, client: Any) -> None:
        self.client = client
        self.calls: list[list[Any]] = []
        self.events: list[list[Any]] = []

    async def send(self, name: str, *args: Any) -> Any:
        return await self.record(name, args, self.client.request(name, list(args)))

    async def record(self, name: str, args: Any, response: Awaitable[Any]) -> Any:
        """Return the response, or None if the call is rejected."""
        call = [name, args, "unknown", None]
        self.calls.append(call)
        try:
            result = await response
        except Rejected as error:
            call[2:] = "rejected", error.reason
            return None
        call[2:] = "acknowledged", result
        return result

    async def read_events(self) -> None:
        """Record the events up to the end of the log."""
        position = self.events[-1][0] + 1 if self.events else 1
        while True:
            events, position, newest = await self.client.read_events(position)
            self.events += [
                [each.revision, each.topic, each.key, each.log_index] for each in events
            ]
            if position > newest:
                return

    async def until_sent(self, count: int) -> None:
        """Wait for this many further calls."""
        goal = len(self.calls) + count
        while len(self.calls) < goal:  # noqa: ASYNC110
            await trio.sleep(0.001)

    def save(self, file: Path) -> None:
        file.write_bytes(msgpack.packb([self.calls, self.events]))


async def write_keys(load: Recorder, name: str) -> None:
    first = await load.send("put", f"{name}/changed", b"first")
    await load.send("put", f"{name}/changed", b"second", None, first)
    await load.send("put", f"{name}/changed", b"stale", None, first)
    await load.send("put", f"{name}/deleted", b"")
    await load.send("delete", f"{name}/deleted")
    await load.send("put", f"{name}/lasting", b"for long", DECADE_MS)
    await load.send("put", f"{name}/expiring", b"", 1)
    await load.send("txn", [], [["put", f"{name}/txn", b"both"], ["delete", f"{name}/lasting"]], [])
    await load.send("put", f"{name}/lasting", b"again", DECADE_MS)
    # Format 10 began to accept this.
    await load.send("batch", [["put", f"{name}/batch", b"mixed"], ["publish", "mixed", None, b""]])
    if FORMAT >= 13:
        await load.send("increment", f"{name}/counter", 2)


async def publish_events(load: Recorder, name: str) -> None:
    for _ in range(2):
        await load.send("publish", "orders.paid", name, b"once", None, None, {"message_id": name})
    for delay_ms in (1, 1_000, DECADE_MS):
        key = f"{name}/{delay_ms}"
        await load.send("publish_later", "timers", key, b"", None, None, None, delay_ms)
    await load.send("publish_later", "timers", f"{name}/at", b"", None, None, None, None, 1_000)
    await load.send("retention.set", f"{name}.>", DECADE_MS, None, None)
    await load.send("publish", "orders.sent", name, b"handled by a hook")


async def consume_events(load: Recorder, name: str) -> None:
    """Acknowledge one event, reject one and dead-letter one. The others are still to do."""
    await load.send("group.define", name, f"{name}.*", 1, "earliest", 1, {"mode": "competing"})
    for number in range(5):
        await load.send("publish", f"{name}.new", None, b"%d" % number)
    await load.send("group.join", name, MEMBER, HOUR_MS)
    token, _, items, *_ = await load.send("group.fetch", name, MEMBER, 4, 10_000, 0)
    verdicts = (("ack", None), ("nack", [0, "too early"]), ("dead", "too heavy"))
    answers = [[item[1][0], token, *each] for item, each in zip(items, verdicts, strict=False)]
    await load.send("group.settle", name, MEMBER, answers, [])


async def replace_group(load: Recorder, name: str) -> None:
    await load.send("group.define", name, "orders.*", 2, "earliest", 1)
    await load.send("group.join", name, name, HOUR_MS)
    await load.send("group.leave", name)
    await load.send("group.remove", name)
    await load.send("group.define", name, "orders.*", 1, "latest", 1)
    await load.send("group.pause", name)


async def run_schedule(load: Recorder, name: str) -> None:
    effects = [["publish", ["ticks", name, b""]]]
    for _ in range(2):  # since format 10, an identical definition keeps its counters
        await load.send("schedule.add", name, {"cron": "0 0 1 1 *"}, effects)
        await load.send("schedule.run", name)
    await load.send("schedule.pause", name)


async def submit(load: Recorder, queue: str, payload: bytes = b"{}", **options: Any) -> int:
    job_id, *_ = await load.send("job.submit", queue, "send", payload, JSON, None, options)
    return job_id


async def claim(load: Recorder, queue: str, count: int, wait_ms: int = 0) -> tuple[int, list[int]]:
    """Return the token of the lease, and the ids of the jobs."""
    token, _, items, *_ = await load.send(
        "group.fetch", f"job.{queue}", MEMBER, count, 10_000, wait_ms
    )
    return token, [item[1][0] for item in items]


async def open_queue(load: Recorder, queue: str) -> None:
    await load.send("queue.define", queue, {"lease_ms": HOUR_MS, "backoff_ms": [100]})
    await load.send("group.join", f"job.{queue}", MEMBER, HOUR_MS)


async def submit_duplicates(load: Recorder, name: str) -> None:
    await open_queue(load, name)
    for _ in range(2):
        await submit(load, name, unique_key="u", unique_ms=HOUR_MS)
    # A key from the exact bytes, and one from normalized JSON. Since format 10 they are duplicates.
    payload = b'{"to": 1}'
    for hashed in (payload, b'{"to":1}'):
        key = f"send:{hashlib.sha256(hashed).hexdigest()[:32]}"
        await submit(load, name, payload, unique_key=key)
    await load.send("job.cancel", name, [await submit(load, name)])
    await load.send(
        "job.change", name, [await submit(load, name, delay_ms=HOUR_MS)], {"delay_ms": 0}
    )


async def run_jobs(load: Recorder, name: str) -> None:
    """Claim jobs whose order depends on the format. Complete one and fail one; others run on."""
    await open_queue(load, name)
    for options in (
        {"tenant": "t", "key": "k"},
        {"tenant": "t", "key": "k"},
        {"tenant": "t"},
        {},
        {},
        {"priority": "low"},
        {"priority": "high"},
    ):
        await submit(load, name, **options)
    token, (done, failed, *_) = await claim(load, name, 4)
    answers = [[done, token, "ack", "7"], [failed, token, "nack", [None, "no such address"]]]
    await load.send("group.settle", f"job.{name}", MEMBER, answers, [])
    await claim(load, name, 1)


async def claim_batch(load: Recorder, name: str) -> None:
    """Every tenth claim takes the lowest priority. Format 11 changed its position in a batch."""
    await open_queue(load, name)
    async with trio.open_nursery() as nursery:
        for priority in ["low", *10 * ["high"]]:
            nursery.start_soon(partial(submit, load, name, priority=priority))
    await claim(load, name, 11)


async def take_leases(load: Recorder, name: str) -> None:
    lease = await load.send("lease.grant", DECADE_MS)
    await load.send("put", f"{name}/leased", b"alive", None, None, lease)
    for _ in ("holder", "waiter"):
        lease = await load.send("lease.grant", DECADE_MS)
        await load.send("lock.acquire", f"{name}/lock/{lease:x}", b"")


async def repeat_requests(load: Recorder, name: str) -> None:
    for request, args in (
        ("publish", ["payments", name, b"once"]),
        ("job.submit", ["payments", "send", b"{}", JSON]),
    ):
        for _ in range(2):
            await load.send("idempotent", f"{name}/{request}", b"", request, args)


async def start_runs(load: Recorder, name: str) -> None:
    """Finish one run, and leave another waiting for its signal."""

    async def start(run_id: str) -> int:
        run = await load.client.start_workflow(flows.order, 7, id=run_id)
        return run.id

    async def suspend(run: Any) -> None:
        while "go" not in str((await run.timeline())["entries"]):  # noqa: ASYNC110
            await trio.sleep(0.01)

    async def finish(run: Any) -> Any:
        await run.signal("go", "early")
        return await run.wait()

    runs = []
    for run_id in (f"{name}-finished", f"{name}-waiting"):
        job_id = await load.record("run.start", [run_id], start(run_id))
        runs.append(load.client.job(flows.QUEUE, job_id))
    finished, waiting = runs
    await load.record("run.finish", [finished.id], finish(finished))
    await load.record("run.suspend", [waiting.id], suspend(waiting))


async def debounce_jobs(load: Recorder, name: str) -> None:
    """Since format 13, the second version is held while the first one runs."""
    await open_queue(load, name)
    for _ in range(2):
        await submit(load, name, unique_key="d", debounce_ms=1)
        await claim(load, name, 1, wait_ms=200)


async def check_reads(load: Recorder, name: str) -> None:
    """Complete a job with a stale read, and one with a current read and effects."""
    await open_queue(load, name)
    revision = await load.send("put", f"{name}/read", b"1")
    for _ in range(2):
        await submit(load, name, tenant="t")
    token, jobs = await claim(load, name, 2)
    for job, read_at in zip(jobs, (None, revision), strict=True):
        check = ["kv.check", [[[f"{name}/read", read_at]], 60_000]]
        effects = [check, ["put", [f"{name}/written", b"2"]], ["publish", ["effects", name, b""]]]
        await load.send(
            "group.settle", f"job.{name}", MEMBER, [[job, token, "ack", None]], [[job, effects]]
        )


STORIES: dict[Callable[[Recorder, str], Awaitable[None]], int] = {
    write_keys: 3,
    publish_events: 3,
    consume_events: 3,
    replace_group: 3,
    run_schedule: 6,
    submit_duplicates: 7,
    run_jobs: 7,
    claim_batch: 7,
    take_leases: 10,
    repeat_requests: 11,
    start_runs: 11,
    debounce_jobs: 12,
    check_reads: 13,
}
"""The first format that has each story."""


async def run_round(load: Recorder, number: int) -> None:
    async with trio.open_nursery() as nursery:
        for story, since in STORIES.items():
            if since <= FORMAT:
                nursery.start_soon(story, load, f"{story.__name__}-{number}")


async def back_up(load: Recorder, folder: Path, node: Node) -> None:
    await load.read_events()
    load.save(folder / "backup.record")
    command = ["backup", "create", folder / "backup", "--endpoints", f"{HOST}:{node.port}"]
    await trio.run_process([sys.executable, "-m", "cluster.cli", *command])


async def find_leader(nodes: list[Node]) -> Node:
    """The maker cannot, because today's client refuses old nodes."""
    while True:
        for node in nodes:
            async with open_trio_client([(HOST, node.port)]) as client:
                if (await client.status())["role"] == "leader":
                    return node


async def main(folder: Path, nodes: list[Node]) -> None:
    leader = await find_leader(nodes)
    follower, first_killed = (node for node in nodes if node != leader)
    async with open_trio_client([(HOST, leader.port)]) as client, trio.open_nursery() as nursery:
        load = Recorder(client)
        if FORMAT >= 11:
            await load.send("queue.define", flows.QUEUE, {})
            functions = flows.FLOWS if FORMAT == 11 else list(flows.FLOWS.values())
            nursery.start_soon(client.work, flows.QUEUE, functions)
        await run_round(load, 1)
        calls_in_round = len(load.calls)
        if FORMAT >= BACKUPS_SINCE:
            await back_up(load, folder, leader)

        async with trio.open_nursery() as second_round:
            second_round.start_soon(run_round, load, 2)
            await load.until_sent(calls_in_round // 2)
            os.kill(first_killed.pid, signal.SIGKILL)
        await run_round(load, 3)
        await trio.sleep(COMMIT_S)  # the rows of two rounds are then those of the old code

        nursery.start_soon(run_round, load, 4)
        await load.until_sent(calls_in_round // 2)
        await load.read_events()
        os.kill(follower.pid, signal.SIGSTOP)
        nursery.start_soon(load.send, "put", "uncommitted", b"")
        await trio.sleep(0.05)
        for node in (leader, follower):
            os.kill(node.pid, signal.SIGKILL)
        load.save(folder / "killed.record")
        os._exit(0)  # the client would wait for the cluster, to close its session


if __name__ == "__main__":
    socket.gethostname = lambda: "host"  # workers put it into their names
    nodes = [Node(*map(int, each.split(":"))) for each in sys.argv[3:]]
    trio.run(main, Path(sys.argv[2]), nodes)
