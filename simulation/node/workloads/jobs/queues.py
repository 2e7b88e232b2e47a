"""A random mix of all job and queue options, worker verdicts and operator commands.

The clients send raw requests, several at a time, including late and repeated settlements that the
client library would not send. This module only generates them, and the reference model in
`models/jobs.py` checks each result. A job is `[queue, name, payload, content type, headers,
options]`. It is *held* while its key, its concurrency key or its rate blocks it.
"""

from random import Random
from typing import Any, Final

import trio

from simulation.node.environment import Environment
from simulation.node.models.dispatch import PRIORITIES
from simulation.node.models.jobs import JobsModel
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.workers import PlainWorker
from tremula.client import TrioClient

NUMBERS: Final = (920, 921)  # each client number identifies a simulated host
KEYED: Final = ("one", "two")
FAIR: Final = "fair"  # all of its jobs have a tenant
QUEUES: Final = (*KEYED, FAIR)
REMOVED: Final = "removed"  # removed once in a run, with jobs that run, wait and are held
KEYS: Final = {"a": "normal", "b": "high", "c": "low"}
"""Jobs of a key share a priority: their order is promised only within one."""
OPTIONS: Final[dict[str, tuple[object, ...]]] = {
    "lease_ms": (500, 800, 1_200),
    "max_attempts": (2, 3, None),
    "backoff_ms": ([50], [30, 250, 100]),
    "concurrency": (3, 8, None, None),
    "keep_ms": (0, 300, 1_500),
    "losses_max": (1, 2, None),
    "rate_jobs": (4, 10),
    "rate_ms": (0, 0, 500, 1_000),
}
UNLIMITED: Final = {"rate_ms": 0, "concurrency": 10_000}
JOB_OPTIONS: Final[dict[str, tuple[object, ...]]] = {
    "max_attempts": (1, 2, 4),
    "backoff_ms": ([20, 200], [150, 10, 60], [0], []),
    "max_age_ms": (200, 700, 2_000),
    "timeout_ms": (5_000,),
    "tags": (["red"], ["red", "blue"]),
}


class Queues(ClientsWorkload):
    """Clients that each act as producer, worker and operator."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.jobs: list[tuple[str, int, dict[str, Any]]] = []  # (queue, id, options)
        self.defined: list[str] = []
        super().__init__(world, random, QueuesClient, NUMBERS)
        self.models = [JobsModel([*QUEUES, REMOVED])]


class QueuesClient(RoundsClient[Queues]):
    """Submits, works and gives commands at the same time."""

    ROUNDS = 45

    def __init__(self, world: Environment, number: int, random: Random, workload: Queues) -> None:
        super().__init__(world, number, random, workload)
        self._unfinished = list(QUEUES)
        self._removes_queue = number == NUMBERS[0]
        self._workers = {
            # The fair queue's worker never leaves. Its jobs would return in an undefined order, so
            # the model could not predict the tenants' turns.
            queue: PlainWorker(self, f"job.{queue}", may_leave=queue != FAIR)
            for queue in QUEUES
        }

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        for queue in QUEUES:
            if queue not in self.workload.defined:
                options = {name: self.random.choice(values) for name, values in OPTIONS.items()}
                if not (await self.send(client, "queue.define", queue, options)).is_ok:
                    return
                self.workload.defined.append(queue)
        async with trio.open_nursery() as nursery:
            if self._removes_queue:
                self._removes_queue = False
                nursery.start_soon(self._remove_queue, client)
            nursery.start_soon(self._submit, client)
            for _ in range(2):
                nursery.start_soon(self._send_command, client)
            for worker in self._workers.values():
                nursery.start_soon(worker.work, client)

    async def finish(self, client: TrioClient) -> bool:
        """Complete what is left: a job that stays held forever would show here."""
        async with trio.open_nursery() as nursery:
            for queue in self._unfinished:
                nursery.start_soon(self._drain, client, queue)
        return not self._unfinished

    async def _remove_queue(self, client: TrioClient) -> None:
        options = ({"key": "a"}, {"key": "a"}, {"delay_ms": 500})
        jobs = [["job.submit", REMOVED, "job", b"", None, None, each] for each in options]
        await self.send(client, "txn", [], jobs, [])
        await PlainWorker(self, f"job.{REMOVED}").work(client)
        await self.send(client, "queue.remove", REMOVED)

    async def _drain(self, client: TrioClient, queue: str) -> None:
        answer = await self.send(client, "queue.show", queue)
        shown = answer.result
        if answer.error == "unknown_queue" or (shown and not shown["waiting"] + shown["running"]):
            self._unfinished.remove(queue)
        elif shown:
            if shown["paused"]:
                await self.send(client, "group.resume", f"job.{queue}")
            if any(shown["options"][name] != value for name, value in UNLIMITED.items()):
                await self.send(client, "queue.define", queue, UNLIMITED)
            await self._workers[queue].drain(client)

    async def _submit(self, client: TrioClient) -> None:
        random = self.random
        jobs = [self._draw_job() for _ in range(random.choice((1, 1, 4, 8, 12)))]
        if len(jobs) == 1:
            answer = await self.send(client, "job.submit", *jobs[0])
            results = answer.result and [answer.result]
        else:
            answer = await self.send(client, "txn", [], [["job.submit", *job] for job in jobs], [])
            results = answer.result and answer.result[1]
        for job, (job_id, is_new) in zip(jobs, results or (), strict=False):
            if is_new:
                self.workload.jobs.append((job[0], job_id, job[-1]))

    def _draw_job(self) -> list[Any]:
        random = self.random
        queue = random.choice((*QUEUES, KEYED[0]))
        options = {n: random.choice(v) for n, v in JOB_OPTIONS.items() if random.random() < 0.25}
        if options.get("max_age_ms") == 2_000:  # young when it fails, but too old after the backoff
            options["backoff_ms"] = [2_000]
        kind = random.choice(("plain", "key", "limit", "both", "unique"))
        if random.random() < 0.7:
            options["priority"] = random.choice(PRIORITIES)
        if queue == FAIR:
            options.pop("backoff_ms", None)
            options |= {"tenant": random.choice("xxxyz"), "priority": random.choice(PRIORITIES[2:])}
        elif kind == "key":
            key = random.choice(list(KEYS))
            options |= {"key": key, "priority": KEYS[key]}
        elif kind == "limit":
            limit = random.choice((1, 2, 2))
            options["concurrency_key"] = f"limit-{limit}"
            options |= {"concurrency": limit} if limit > 1 else {}
        elif kind == "both":
            options |= {"key": random.choice("de"), "concurrency_key": "both", "priority": "normal"}
        if kind == "unique" or random.random() < 0.1:
            options["unique_key"] = random.choice("uvw")
            options["unique_ms"] = random.choice((None, 400, 2_500))
            ways = (None, "return", "replace", "reschedule", "cancel", "refuse")
            options["if_exists"] = random.choice(ways)
        if (chance := random.random()) < 0.2:
            options["delay_ms"] = random.randrange(1_200)
        elif chance < 0.3:
            options["at_ms"] = max(0, self.world.wall_ms() + random.randrange(-300, 1_200))
        if queue != FAIR:  # the model cannot predict the tenants' turns if jobs are held
            self._add_timed_option(options, kind)
        return [queue, f"job.{kind}", random.randbytes(2), None, None, options]

    def _add_timed_option(self, options: dict[str, Any], kind: str) -> None:
        random = self.random
        match random.choice(("expires", "deadline", "backoff", "rate", "debounce", *[None] * 3)):
            case "expires":
                options["expires_ms"] = random.choice((5, 150, 900))
            case "deadline":
                options["deadline_ms"] = random.choice((200, 1_500))
            case "backoff":
                options |= {"backoff_ms": [40], "backoff_max_ms": 100, "max_attempts": 4}
            case "rate" if kind != "key":  # a held job keeps its key, as with "both"
                options |= {"rate_jobs": random.choice((1, 2)), "rate_ms": 400}
                options["rate_key"] = random.choice(("r", "r", None))
            case "debounce":
                options |= {"delay_ms": None, "at_ms": None, "unique_ms": None, "unique_key": "d"}
                options |= {"debounce_ms": 300, "debounce_max_ms": random.choice((None, 350))}
                options["if_exists"] = random.choice((None, "reschedule"))

    async def _send_command(self, client: TrioClient) -> None:
        random = self.random
        queue = random.choice(QUEUES)
        recent = [(job_id, o) for home, job_id, o in self.workload.jobs[-80:] if home == queue]
        if state := random.choice((None, "ready", "ready", "running", "running")):
            found = (await self.send(client, "job.find", queue, {"state": state})).result or ()
            recent = [(job_id, o) for _, job_id, o in self.workload.jobs if job_id in found]
        chosen = random.sample(recent, min(len(recent), random.choice((1, 3, 6))))
        ids = [job_id for job_id, _ in chosen]
        verb = random.choice((
            "cancel", "cancel", "retry", "retry", "delay", "priority", "move", "move", "define",
            "pause", "timers",
        ))  # fmt: skip
        if verb == "cancel":
            await self.send(client, "job.cancel", queue, ids, random.choice((None, 0, 300)))
        elif verb == "retry":
            dead = await self.send(client, "job.find", queue, {"state": "dead"})
            await self.send(client, "job.retry", queue, [*ids, *(dead.result or ())])
        elif verb == "delay":
            delay_ms = random.choice((0, 400))
            await self.send(client, "job.change", queue, ids, {"delay_ms": delay_ms})
        elif verb == "priority":
            ids = [job_id for job_id, o in chosen if not o.keys() & {"key", "concurrency_key"}]
            await self.send(
                client, "job.change", queue, ids, {"priority": random.choice(PRIORITIES)}
            )
        elif verb == "move" and queue != FAIR:
            ids = [job_id for job_id, o in chosen if o.get("concurrency_key") != "both"]
            await self.send(client, "job.move", queue, ids, KEYED[queue == KEYED[0]])
        elif verb == "define":
            names = random.sample(list(OPTIONS), 2)
            options = {name: random.choice(OPTIONS[name]) for name in names}
            await self.send(client, "queue.define", queue, options)
        elif verb == "timers" and (node := self.world.any_node()) is not None:
            with trio.move_on_after(0.5):  # as a leader whose clock is ahead
                await node.client.propose(random.choice(("job.due", "lease.expire")), [1 << 50])
        elif verb == "pause":
            await self.send(client, "group.pause", f"job.{queue}")
            await self.send(client, "group.resume", f"job.{queue}")
