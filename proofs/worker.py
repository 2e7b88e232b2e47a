"""Harmful jobs in supervised workers, while supervisors and leaders fail.

One job in fifty hangs, spins in C, segfaults, leaks, forks a daemon or floods its output. Each
round cuts the workers' connections, kills one supervisor, pauses the other beyond its lease, and
kills or pauses the leader. Both live workers must then take jobs again without help.
"""

import signal
from collections import Counter
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from random import Random
from typing import Annotated, Final

import trio
import typer

from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.growing_files import complete_lines
from tests.harness.job_workers import Relay, open_relay
from tests.harness.processes import RealCluster
from tests.harness.programs import harmful_jobs
from tests.harness.waiting import until
from tests.harness.worker_processes import SUPERVISED, WorkerProcess
from tremula import TrioClient, submit
from tremula.runtime.processes.resources import resident_bytes

HARMS: Final = ("hang", "spin", "segfault", "leak", "fork", "flood")
FATAL: Final = {"hang": "no end", "spin": "no end", "fork": "no end", "segfault": "SIGSEGV"}
JOBS_PER_ROUND: Final = 2_500
KEYS: Final = 100
CONCURRENCY: Final = 4
LEASE_S: Final = 3
MAX_MEMORY: Final = 60 * 1024 * 1024
MEMORY_BOUND: Final = MAX_MEMORY + 2 * harmful_jobs.LEAK_BYTES  # async jobs may leak together
FLAGS: Final = (f"--concurrency={CONCURRENCY}", "--grace=200ms", f"--max-memory={MAX_MEMORY}")


class _Run:
    def __init__(
        self, cluster: RealCluster, client: TrioClient, relays: list[Relay], stack: ExitStack
    ) -> None:
        self.harms: dict[int, str] = {}  # by job id; empty for a healthy job
        self.workers: list[WorkerProcess] = []  # the last two are alive
        self.peak_bytes = 0
        self.rounds = 0
        self._cluster = cluster
        self._client = client
        self._relays = relays  # one in front of each node
        self._stack = stack
        self._random = Random(0)

    def start_worker(self) -> None:
        endpoints = ",".join(relay.endpoint for relay in self._relays)
        folder = self._cluster.folder
        worker = WorkerProcess(endpoints, folder, *SUPERVISED, harmful_jobs.__name__, *FLAGS)
        self.workers.append(self._stack.enter_context(worker))

    async def sample_memory(self) -> None:
        while True:
            pids = [pid for worker in self.workers[-2:] for pid in worker.pids()]
            self.peak_bytes = max([self.peak_bytes, *map(resident_bytes, pids)])
            await trio.sleep(0.2)

    async def run_round(self, jobs: int) -> None:
        await until(lambda: all("running up to" in each.log for each in self.workers[-2:]))
        await self._submit(jobs)
        await self._until_finished(len(self.harms) - jobs * 7 // 8)
        for relay in self._relays:
            relay.cut()
        await self._until_finished(len(self.harms) - jobs * 3 // 4)
        killed, paused = self.workers[-2:]
        paused.process.send_signal(signal.SIGSTOP)
        killed.process.kill()
        self.start_worker()
        leader = await self._cluster.leader()
        if self.rounds % 2:
            self._cluster.pause(leader)
            await trio.sleep(2 * LEASE_S)
            self._cluster.resume(leader)
        else:
            await self._cluster.kill(leader)
            await trio.sleep(2 * LEASE_S)
            await self._cluster.start(leader)
        paused.process.send_signal(signal.SIGCONT)
        await self._until_finished(len(self.harms))
        await self._until_both_take_jobs()
        self.rounds += 1

    async def _until_both_take_jobs(self) -> None:
        """Fill all slots with jobs that wait. One worker could prefetch all quick ones."""
        folder = self._cluster.folder
        effects = [submit(harmful_jobs.act, "wait") for _ in range(2 * CONCURRENCY)]
        ids = [each.id for each in await self._client.submit_many(effects)]
        self.harms.update(dict.fromkeys(ids, ""))

        def have_all_begun() -> bool:
            return set(map(int, complete_lines(folder / "begun"))).issuperset(ids)

        await until(have_all_begun, "both workers take jobs again")
        release = trio.Path(folder / "go")
        await release.touch()
        await self._until_finished(len(self.harms))
        await release.unlink()

    async def _submit(self, count: int) -> None:
        numbers = range(len(self.harms), len(self.harms) + count)
        harms = ["" if number % 50 else HARMS[number // 50 % len(HARMS)] for number in numbers]
        effects = []
        for harm in harms:
            function = self._random.choice([harmful_jobs.act, harmful_jobs.act_async])
            keyed = function.using(key=f"key-{self._random.randrange(KEYS)}")
            if harm in FATAL:
                keyed = keyed.using(timeout="300ms", max_attempts=1)
            effects.append(submit(keyed, harm))
        handles = await self._client.submit_many(effects)
        self.harms.update(zip((each.id for each in handles), harms, strict=True))

    async def _until_finished(self, count: int) -> None:
        async def have_finished() -> bool:
            queue = await self._client.queue("harm").info()
            return bool(queue["ended"] + queue["dead"] >= count)

        await until(have_finished, f"{count} jobs have finished")


async def prove(folder: Path, jobs: int, bars: Bars) -> Outcome:
    """Run the proof in an empty folder."""
    outcome = Outcome()
    began = trio.current_time()
    async with (
        RealCluster(folder) as cluster,
        cluster.client(timeout_ms=60_000) as client,
        AsyncExitStack() as relay_stack,
    ):
        relays = [
            await relay_stack.enter_async_context(open_relay([cluster.endpoint(node)]))
            for node in cluster.nodes
        ]
        await client.queue("harm").define(
            lease=f"{LEASE_S}s", losses_max=100, max_attempts=100, backoff="100ms"
        )
        with ExitStack() as stack, bars.phase("jobs", jobs) as bar:
            run = _Run(cluster, client, relays, stack)
            run.start_worker()
            run.start_worker()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.sample_memory)
                while len(run.harms) < jobs:
                    await run.run_round(min(JOBS_PER_ROUND, jobs - len(run.harms)))
                    bar.update(len(run.harms))
                nursery.cancel_scope.cancel()
            await until(lambda: "running up to" in run.workers[-1].log)
            codes = [await trio.to_thread.run_sync(each.stop) for each in run.workers[-2:]]
            await until(lambda: not any(each.pids() for each in run.workers), "no process is left")
        outcome.checks = await _check_jobs(client, run.harms)
        state = await cluster.until_converged()
    overlaps = list(await trio.Path(folder).glob("*.overlap"))
    memory = f"at most {run.peak_bytes >> 20} MiB in one process, of {MEMORY_BOUND >> 20}"
    outcome.checks += [
        Check("no two jobs with one key overlapped", not overlaps, f"{len(overlaps)} did"),
        Check("memory stayed under its limit", run.peak_bytes <= MEMORY_BOUND, memory),
        Check("the workers drained, and left no process", not any(codes), f"exit codes {codes}"),
        Check("one state", True, state["digest"][:16]),
    ]
    outcome.statistics = [
        ("jobs", f"{len(run.harms):,} in {trio.current_time() - began:.0f} s"),
        ("rounds", f"{run.rounds}, each with two supervisors and the leader killed or paused"),
        ("cut", f"{sum(relay.cuts for relay in relays)} connections of workers"),
    ]
    return outcome


async def _check_jobs(client: TrioClient, harms: dict[int, str]) -> list[Check]:
    effects: Counter[int] = Counter()
    async for page in client.every_event(pattern=harmful_jobs.DONE):
        effects.update(int(event.key or 0) for event in page.events)
    healthy = {job_id for job_id, harm in harms.items() if harm not in FATAL}
    queue = client.queue("harm")
    completed = set(await queue.find(state="completed"))
    dead = set(await queue.find(state="dead"))
    failed = {text: set(await queue.find(error=text)) for text in {*FATAL.values(), "process died"}}
    blamed = healthy & set().union(*failed.values())
    lost = set(await queue.find(error="worker_lost"))
    # On a busy machine, the time limit may come before the segfault.
    explained = (
        lost | failed["no end"] | {each for each in failed["SIGSEGV"] if harms[each] == "segfault"}
    )
    return [
        Check(
            "each healthy job completed, with one effect",
            completed == healthy and effects == Counter(healthy),
            f"{len(completed):,} of {len(healthy):,}, {effects.total():,} effects",
        ),
        Check("no healthy job failed for another", not blamed, f"{len(blamed)} did"),
        Check(
            "the other jobs are dead, with a reason",
            dead == harms.keys() - healthy and dead <= explained,
            f"{len(dead)} dead, {len(failed['SIGSEGV'])} by SIGSEGV, {len(dead & lost)} lost",
        ),
    ]


def main(
    jobs: Annotated[int, typer.Option("--jobs", min=300, help="Total number of jobs.")] = 20_000,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the data and the logs.")] = False,
) -> None:
    """Run harmful and healthy jobs while supervisors and leaders are killed and paused."""
    title = "three nodes, two supervised workers, and jobs that misbehave"
    run_proof(title, lambda folder, bars: prove(folder, jobs, bars), keep=keep)


if __name__ == "__main__":
    typer.run(main)
