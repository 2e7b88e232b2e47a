"""A hundred thousand jobs while workers and leaders are killed.

Three nodes and four worker processes run jobs that hash the files of Python's standard library.
Each round submits a share of the jobs, kills a worker and the leader, suspends another worker for
longer than its lease, and cuts the connections of a third. All live workers must then resume
claiming jobs without help.
"""

from __future__ import annotations

import signal
import sysconfig
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import cycle, islice
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import trio
import typer

from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.job_workers import Relay, WorkerRecord, Workers, open_relay
from tests.harness.processes import RealCluster
from tests.harness.programs.job_runner import BEGUN, HASHED, QUEUE, REFUSED
from tests.harness.waiting import TIMEOUT_S, until
from tremula.client import Client
from tremula.client.api.jobs import JobHandle
from tremula.client.effects import submit

WORKERS: Final = 4
LEASE: Final = "3s"
STOPPED_S: Final = 4.0  # longer than a lease
FILE_BYTES_MAX: Final = 256 * 1024
MORE_JOBS: Final = 100  # submitted if the queue empties before every worker has resumed
CONCURRENT_READS: Final = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size of the run."""

    jobs: int = 100_000
    jobs_per_round: int = 5_000  # jobs submitted per round


class Committed(NamedTuple):
    """The event that a job published on completion."""

    job: int
    digest: str
    pid: int


async def prove(folder: Path, options: Options, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    outcome = Outcome()
    with bars.phase("hash the files"):
        files = digests(Path(sysconfig.get_paths()["stdlib"]), options.jobs)
    async with (
        RealCluster(folder) as cluster,
        cluster.client(timeout_ms=60_000) as client,
        open_relay(map(cluster.endpoint, cluster.nodes)) as relay,
    ):
        workers = Workers(folder, cluster.cli_environment())
        await client.queue(QUEUE).define(
            lease=LEASE, losses_max=100, max_attempts=100, backoff=["100ms"]
        )
        rounds = _Rounds(cluster, client, workers, relay, files, bars)
        try:
            await rounds.run(options)
        finally:
            codes = await workers.end()
        results = await _results(client, rounds.jobs, bars)
        committed = await _committed(client)
        state = await cluster.until_converged(*cluster.nodes)
    expected = {handle.id: files[name] for handle, name in rounds.jobs.items()}
    records = workers.records()
    outcome.checks = [
        *check(expected, results, committed, records, workers.killed),
        Check("workers stopped when signalled", not any(codes), f"exit codes {codes}"),
        Check("one state", True, state["digest"][:16]),
    ]
    outcome.statistics = [
        ("jobs", f"{len(expected):,}, of {len(files):,} files, in {rounds.seconds:.0f} s"),
        ("killed", f"{rounds.rounds} workers and {rounds.rounds} leaders"),
        ("stopped", f"{rounds.rounds} workers, for {STOPPED_S:.0f} s each"),
        ("cut", f"{relay.cuts} connections of a worker"),
        ("claimed again", f"all workers, {rounds.longest_s:.1f} s after a leader died at most"),
    ]  # fmt: skip
    return outcome


def digests(tree: Path, files_max: int) -> dict[str, str]:
    """Return the hashes of up to `files_max` small files under `tree`."""

    small = (
        path
        for path in tree.rglob("*")
        if "__pycache__" not in path.parts
        and path.is_file()
        and path.stat().st_size <= FILE_BYTES_MAX
    )
    return {str(path): sha256(path.read_bytes()).hexdigest() for path in islice(small, files_max)}


def check(
    expected: Mapping[int, str],
    results: Mapping[int, object],
    committed: Sequence[Committed],
    records: Iterable[WorkerRecord],
    killed: set[int],
) -> list[Check]:
    """Check that each job completed with the right result and exactly one effect.

    A job may run again only if its worker was killed or lost it, and a fenced completion must not
    have been committed.
    """
    effects = Counter(job for job, _, _ in committed)
    recorded = Counter((job, pid, status) for job, pid, status in records)
    runs: Counter[int] = Counter()
    by_dead: Counter[int] = Counter()
    by_losers: Counter[int] = Counter()
    refused: Counter[tuple[int, int]] = Counter()
    for (job, pid, status), count in recorded.items():
        if status == BEGUN:
            runs[job] += count
            by_dead[job] += count * (pid in killed)
        elif pid not in killed:
            by_losers[job] += count
        if status == REFUSED:
            refused[job, pid] = count
    again = [job for job, count in runs.items() if count > 1]
    unexplained = [job for job in again if runs[job] - by_dead[job] - by_losers[job] > 1]
    kept = [
        job for job, _, pid in committed
        if refused[job, pid] and refused[job, pid] == recorded[job, pid, BEGUN]
    ]  # fmt: skip
    wrong = [job for job, digest in expected.items() if results.get(job) != digest]
    wrong_effects = [job for job, digest, _ in committed if expected.get(job) != digest]
    counted = {
        "without": len(expected.keys() - effects.keys()),
        "with two": sum(count > 1 for count in effects.values()),
        "wrong": len(wrong_effects),
    }
    return [
        Check("each job is done, with the right hash", not wrong,
              _describe_failures(wrong, len(expected))),
        Check(
            "each job had its effect once",
            not any(counted.values()),
            ", ".join(f"{count} {what}" for what, count in counted.items()),
        ),
        Check(
            "a second run only after a loss",
            not unexplained and runs.keys() == expected.keys(),
            f"{len(again):,} jobs ran again: {sum(by_dead[job] for job in again):,} runs of killed "
            f"workers, {sum(by_losers[job] for job in again):,} of workers that had lost them; "
            f"{_describe_failures(unexplained, len(expected))}",
        ),
        Check(
            "a refused answer had no effect",
            not kept,
            f"{refused.total():,} refused, {len(kept)} kept",
        ),
    ]  # fmt: skip


def _describe_failures(wrong: list[int], total: int) -> str:
    return f"{len(wrong)} of {total:,} not" + (f", like {wrong[:3]}" if wrong else "")


class _Rounds:
    """Runs the rounds of submissions and faults."""

    def __init__(
        self,
        cluster: RealCluster,
        client: Client,
        workers: Workers,
        relay: Relay,
        files: Mapping[str, str],
        bars: Bars,
    ) -> None:
        self.jobs: dict[JobHandle, str] = {}  # the file of each job
        self.rounds = 0
        self.longest_s = 0.0
        self.seconds = 0.0
        self._cluster = cluster
        self._client = client
        self._workers = workers
        self._relay = relay
        self._names = cycle(files)
        self._bars = bars

    async def run(self, options: Options) -> None:
        """Run rounds until all jobs have finished."""
        began = trio.current_time()
        await self._workers.start(self._relay.endpoint)
        for _ in range(WORKERS - 1):
            await self._workers.start()
        with self._bars.phase("jobs", options.jobs) as bar:
            ended = 0
            while ended < options.jobs:
                async with trio.open_nursery() as nursery:
                    share = min(options.jobs_per_round, options.jobs - len(self.jobs))
                    nursery.start_soon(self._submit, max(share, 0))
                    nursery.start_soon(self._inject_faults)
                self.rounds += 1
                bar.update(ended := await self._finished_count())
                self._bars.print_message(
                    f"round {self.rounds}, after {trio.current_time() - began:.0f} s: "
                    f"{ended:,} jobs done of {len(self.jobs):,}"
                )

            async def poll() -> bool:
                bar.update(ended := await self._finished_count())
                return ended == len(self.jobs)

            await until(poll, "all jobs have finished", timeout_s=TIMEOUT_S + options.jobs / 200)
        self.seconds = trio.current_time() - began

    async def _finished_count(self) -> int:
        queue = await self._client.queue(QUEUE).info()
        return int(queue["ended"]) + int(queue["dead"])

    async def _submit(self, count: int) -> None:
        names = list(islice(self._names, count))
        handles = await self._client.submit_many(submit(QUEUE, "hash", name) for name in names)
        self.jobs.update(zip(handles, names, strict=True))

    async def _inject_faults(self) -> None:
        """Inject all faults at once, and wait until every live worker has claimed a job again."""
        _, stopped, killed, *_ = self._workers.alive
        stopped.send_signal(signal.SIGSTOP)
        stopped_at = trio.current_time()
        await self._workers.kill(killed)
        await self._workers.start()
        leader = await self._cluster.leader()
        await self._cluster.kill(leader)
        self._relay.cut()
        began = trio.current_time()
        await self._all_claim(process for process in self._workers.alive if process != stopped)
        self.longest_s = max(self.longest_s, trio.current_time() - began)
        await self._cluster.start(leader)
        await trio.sleep_until(stopped_at + STOPPED_S)
        stopped.send_signal(signal.SIGCONT)
        await self._all_claim([stopped])
        # The worker behind the relay stays first, and the others rotate.
        self._workers.alive.remove(stopped)
        self._workers.alive.append(stopped)

    async def _all_claim(self, processes: Iterable[trio.Process]) -> None:
        before = {process: self._workers.started_count(process) for process in processes}
        with trio.move_on_after(TIMEOUT_S):
            while idle := [
                each for each, runs in before.items() if self._workers.started_count(each) <= runs
            ]:
                queue = await self._client.queue(QUEUE).info()
                if not queue["waiting"]:
                    await self._submit(MORE_JOBS)
                await trio.sleep(0.02)
            return
        raise AssertionError(
            f"workers {[each.pid for each in idle]} claimed nothing in {TIMEOUT_S} s"
        )


async def _results(client: Client, jobs: Iterable[JobHandle], bars: Bars) -> dict[int, object]:
    """Return each job's result, or its state if it did not complete."""
    results: dict[int, object] = {}
    waiting = iter(jobs)

    async def poll() -> None:
        for handle in waiting:
            info = await handle.info()
            results[handle.id] = info["result"] if info["state"] == "completed" else info["state"]

    with bars.phase("read the results"):
        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENT_READS):
                nursery.start_soon(poll)
    return results


async def _committed(client: Client) -> list[Committed]:
    """Return the events that the jobs published."""
    found: list[Committed] = []
    async for page in client.every_event(pattern=HASHED):
        for event in page.events:
            headers: dict[str, Any] = event.headers or {}
            digest = event.payload.decode()
            found.append(Committed(int(event.key or 0), digest, int(headers["pid"])))
    return found


def main(
    jobs: Annotated[int, typer.Option("--jobs", min=100, help="Total number of jobs.")] = 100_000,
    keep: Annotated[
        bool, typer.Option("--keep", help="Keep the folder with the nodes' data and logs.")
    ] = False,
) -> None:
    """Hash files in jobs on four workers while workers and leaders are killed repeatedly.

    Check that each job completes once with the right result and that none is lost.
    """

    async def proof(folder: Path, bars: Bars) -> Outcome:
        return await prove(folder, Options(jobs=jobs), bars)

    run_proof("three nodes, four workers, all of them killed again and again", proof, keep=keep)


if __name__ == "__main__":
    typer.run(main)
