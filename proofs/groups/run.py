"""Run the proof: publish a large text, consume it in two groups under faults, and verify it."""

import heapq
import json
import signal
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any, Final

import trio

from proofs.groups.consumer import HandledEvent
from proofs.groups.faults import Faults
from proofs.groups.lines import TOPIC, InputSummary, write_lines
from proofs.groups.memory import MIB, MemoryMonitor
from proofs.groups.programs import Program, connection_settings
from proofs.groups.verify import (
    GroupHistory,
    Log,
    build_history,
    check_all_handled,
    check_fencing,
    check_log,
    check_order,
    check_repeats,
)
from proofs.real_data.faults import Progress
from proofs.reporting.bars import Bars
from proofs.reporting.outcome import Check, Outcome
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tremula.client import TrioClient
from tremula.client.api.groups.consumer import MEMBER_TTL_MS
from tremula.client.api.groups.partitioned import UNCONFIRMED_MAX
from tremula.errors import TremulaError

PARTITIONED: Final = "partitioned"
COMPETING: Final = "competing"
MEMBERS: Final = 3
PUBLISHERS: Final = 2
FILES: Final = 8
PARTITIONS: Final = 16
BATCH: Final = 200
SHORT_BATCH: Final = 20
SHORT: Final = 50_000
# A small run is paced to take this long, so that it lasts until all faults are injected.
PUBLISHING_S: Final = 60.0
PACED_BELOW: Final = 500_000
IN_FLIGHT_MAX: Final = 1_000
REQUEST_TIMEOUT_MS: Final = 2_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The size and settings of the run."""

    events_max: int | None = 1_000_000
    publishing_s: float = PUBLISHING_S
    short: bool = False  # only the leader and one consumer of each group are killed
    tls: bool = False
    ttl_ms: int = MEMBER_TTL_MS
    lease_ms: int = 10_000
    node_bytes_max: int = 250 * MIB
    settings: str = ""  # extra TOML for the nodes


async def prove(folder: Path, lines: Iterable[str], options: Options, bars: Bars) -> Outcome:
    """Run the proof in an empty folder. Raises AssertionError if it fails before the checks."""
    outcome = Outcome()
    with bars.phase("read the text"):
        written = write_lines(lines, folder, FILES, options.events_max)
    outcome.statistics.append(
        (
            "events",
            f"{written.lines:,} lines, {written.size_bytes / 1e6:.1f} MB,"
            f" {len(written.chains):,} keys",
        )
    )
    async with (
        RealCluster(folder, tls=options.tls, settings=options.settings) as cluster,
        cluster.client(timeout_ms=60_000) as client,
    ):
        proof = _Proof(cluster, client, folder, options, bars, outcome, written)
        try:
            await proof.run()
        finally:
            await proof.end()
    return outcome


class _Proof:
    def __init__(
        self,
        cluster: RealCluster,
        client: TrioClient,
        folder: Path,
        options: Options,
        bars: Bars,
        outcome: Outcome,
        written: InputSummary,
    ) -> None:
        self._cluster = cluster
        self._client = client
        self._folder = folder
        self._options = options
        self._bars = bars
        self._outcome = outcome
        self._written = written
        self._timeout_s = 120.0 + written.lines / 500
        self._memory = MemoryMonitor(folder)
        self._publishers = [self._publisher(number) for number in range(PUBLISHERS)]
        self._members = {
            mode: [self._member(mode, number) for number in range(MEMBERS)]
            for mode in (PARTITIONED, COMPETING)
        }
        self._faults = Faults(
            cluster=cluster,
            client=client,
            publishers=self._publishers,
            partitioned=self._members[PARTITIONED],
            competing=self._members[COMPETING],
            progress=Progress(written.lines),
            timeout_s=self._timeout_s,
            report=bars.print_message,
        )

    def _publisher(self, number: int) -> Program:
        lines = self._written.lines
        is_paced = lines < PACED_BELOW
        settings = {
            **connection_settings(self._cluster, number),
            "files": [str(file) for file in self._written.files[number::PUBLISHERS]],
            "batch": SHORT_BATCH if lines < SHORT else BATCH,
            "per_second": lines / self._options.publishing_s / PUBLISHERS if is_paced else None,
        }
        module = "proofs.groups.publisher"
        return Program(f"publisher-{number}", module, settings, self._folder)

    def _member(self, mode: str, number: int) -> Program:
        name = f"{mode}-{number}"
        settings = {
            **connection_settings(self._cluster, number),
            "group": mode,
            "member": name,
            "folder": str(self._folder),
            "ttl_ms": self._options.ttl_ms,
        }
        return Program(name, "proofs.groups.consumer", settings, self._folder)

    @property
    def _programs(self) -> list[Program]:
        return [*self._publishers, *chain.from_iterable(self._members.values())]

    async def end(self) -> None:
        """Kill all remaining processes."""
        with trio.CancelScope(shield=True):
            for program in self._programs:
                if program.running:
                    await program.kill()

    async def run(self) -> None:
        """Run all phases, then the checks."""
        await self._client.group(PARTITIONED).create(TOPIC, start="earliest", partitions=PARTITIONS)
        await self._client.group(COMPETING).create(
            TOPIC,
            start="earliest",
            mode="competing",
            lease=f"{self._options.lease_ms}ms",
            max_in_flight=IN_FLIGHT_MAX,
        )
        async with trio.open_nursery() as helpers:
            helpers.start_soon(self._memory.watch, self._cluster, lambda: self._programs)
            helpers.start_soon(self._faults.progress.poll, self._client)
            for program in self._programs:
                await program.start()
            with (
                self._bars.phase("publish, kill, stop, leave", self._written.lines) as published,
                self._bars.phase("handle: partitioned", self._written.lines) as partitioned,
                self._bars.phase("handle: competing", self._written.lines) as competing,
            ):
                helpers.start_soon(self._show, published, partitioned, competing)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._publish)
                    nursery.start_soon(
                        self._faults.run_short if self._options.short else self._faults.run
                    )
                await self._drained()
            helpers.cancel_scope.cancel()
        await self._check_groups()
        await self._leave()
        self._check_publishing()
        await self._check_state()
        self._check_memory()

    async def _publish(self) -> None:
        for program in self._publishers:
            code = await program.wait_for_exit(self._timeout_s)
            assert code == 0, f"{program.name} ended with {code}: {program.read_output()}"

    async def _show(self, published: Any, partitioned: Any, competing: Any) -> None:
        while True:
            published.update(self._faults.progress.revision)
            for mode, bar in ((PARTITIONED, partitioned), (COMPETING, competing)):
                try:
                    found = await self._client.group(mode).describe(
                        level="local", timeout=f"{REQUEST_TIMEOUT_MS}ms"
                    )
                    bar.update(found["completed"])
                except TremulaError:
                    pass
            await trio.sleep(0.5)

    async def _drained(self) -> None:
        """Wait until both groups have completed as many events as were published.

        Later checks verify that they were the right events and that the lag is 0.
        """

        async def poll() -> bool:
            for mode, members in self._members.items():
                for program in members:
                    assert program.running, (
                        f"{program.name} ended by itself: {program.read_output()}"
                    )
                found = await self._client.group(mode).describe()
                # dead letters count as finished here; the checks report them
                if found["completed"] + found["dead"] < self._written.lines:
                    return False
            return True

        await until(poll, "both groups have completed every event", timeout_s=self._timeout_s)

    # --- checks ---

    async def _check_groups(self) -> None:
        """Check the output of `cluster group list` once the floors have caught up."""
        rows: dict[str, dict[str, Any]] = {}

        async def poll() -> bool:
            found = {group["name"]: group for group in await self._client.groups()}
            return all(row["lag"] == 0 for row in found.values())

        try:
            await until(poll, "no group lags", timeout_s=30.0)
        except AssertionError:
            pass  # the check below reports it
        done = await self._cluster.cli("group", "list", "--json")
        assert done.returncode == 0, done.stderr
        rows = {row["group"]: row for row in json.loads(done.stdout)["groups"]}
        for mode in self._members:
            row = rows[mode]
            self._check(
                f"{mode}: cluster group list",
                row["lag"] == 0
                and row["dead_letters"] == 0
                and not row["in_hand"]
                and row["members"] == MEMBERS
                and row["completed"] == self._written.lines,
                f"lag {row['lag']}, dead letters {row['dead_letters']}, members"
                f" {row['members']}, in flight {row['in_hand'] or 0},"
                f" completed {row['completed']:,}",
            )

    async def _leave(self) -> None:
        """Stop the consumers, and check that none exited on its own."""
        codes: dict[str, int] = {}
        members = list(chain.from_iterable(self._members.values()))
        exited = [program.name for program in members if not program.running]
        for program in members:
            program.send_signal(signal.SIGTERM)
        for program in members:
            codes[program.name] = await program.wait_for_exit()
        with_traceback = [
            program.name for program in members if "Traceback" in program.read_output()
        ]
        exit_codes = [*codes.values(), *self._faults.exit_codes]
        lives = sum(len(program.pids) for program in members)
        self._check(
            "no consumer ended unasked",
            not exited and not with_traceback and not any(exit_codes),
            f"{len(exit_codes)} of {lives} processes left in order, the others were killed"
            if not (exited or with_traceback)
            else f"ended: {exited}; with a traceback: {with_traceback}",
        )

    def _check_publishing(self) -> None:
        summaries = [
            json.loads(program.read_output().splitlines()[-1]) for program in self._publishers
        ]
        seconds = max(row["ended"] for row in summaries) - min(row["began"] for row in summaries)
        events, batches = (sum(row[name] for row in summaries) for name in ("events", "batches"))
        longest_s = max(row["longest_wait_s"] for row in summaries)
        faults = self._faults
        killed = f"{', '.join(faults.nodes_killed)} (the leader first)"
        self._outcome.statistics += [
            (
                "published",
                f"in {seconds:.1f} s, {events / seconds:,.0f} events/s with all faults"
                + (" (paced)" if events < PACED_BELOW else ""),
            ),
            (
                "longest wait",
                f"{longest_s:.2f} s for a batch of a publisher; publishers were held for"
                f" {faults.held_s:.2f} s, until a fault was over",
            ),
            ("nodes killed", f"{killed}; each started again at once"),
            (
                "consumers",
                f"{len(faults.killed)} killed, {len(faults.stopped)} stopped,"
                f" {len(faults.left)} left; each came back",
            ),
        ]
        self._check(
            "published through all faults",
            events == self._written.lines and max(faults.published_at) < 1.0,
            f"{events:,} events in {batches:,} batches; the last fault at"
            f" {max(faults.published_at):.0%}",
        )

    async def _check_state(self) -> None:
        state = await self._cluster.until_converged()
        self._check(
            "identical digests",
            True,  # same_state raises when they differ
            f"{state['digest'][:16]}… on {len(self._cluster.nodes)} nodes at index "
            f"{state['applied_index']:,}",
        )
        log = Log()
        for node in self._cluster.nodes:
            with self._bars.phase(f"read everything on {node}", self._written.lines) as bar:
                async with self._cluster.client(node) as client:
                    log = await _scan(client, bar)
            self._outcome.checks.append(check_log(node, log, self._written.chains))
        for mode in self._members:
            with self._bars.phase(f"read what the {mode} group handled"):
                found = await trio.to_thread.run_sync(
                    build_history, log, self._records(mode), mode == PARTITIONED
                )
            self._check_records(mode, found, log)

    def _records(self, mode: str) -> Iterable[HandledEvent]:
        """Return the records of all processes of a group, oldest first."""
        return heapq.merge(*map(HandledEvent.read, sorted(self._folder.glob(f"{mode}-*-*.log"))))

    def _check_records(self, mode: str, found: GroupHistory, log: Log) -> None:
        faults = self._faults
        excused: dict[int, str] = {}
        for program in self._members[mode]:
            excused |= {
                pid: f"{program.name} killed" for pid in program.pids if pid in faults.killed
            }
            excused |= {
                pid: f"{program.name} stopped" for pid in program.pids if pid in faults.stopped
            }
        self._outcome.checks += [
            check_all_handled(mode, found, log),
            check_repeats(mode, found, excused, UNACKED_MAX[mode]),
            check_fencing(mode, found, faults.stopped),
        ]
        if mode == PARTITIONED:
            self._outcome.checks.append(check_order(mode, found, log))
        self._outcome.statistics.append(
            (
                f"handled by the {mode} group",
                f"in {found.seconds:.1f} s, {found.count / found.seconds:,.0f} events/s with all"
                f" faults; at most attempt {found.attempts_max}",
            )
        )

    def _check_memory(self) -> None:
        nodes = self._memory.peaks_with_prefix("node ")
        peaks = ", ".join(f"{name} {peak / MIB:.0f}" for name, peak in sorted(nodes.items()))
        self._check(
            "memory of every node is bounded",
            max(nodes.values()) <= self._options.node_bytes_max,
            f"MiB at most: {peaks}; bound {self._options.node_bytes_max / MIB:.0f};"
            f" {self._memory.samples:,} samples",
        )
        for kind in (PARTITIONED, COMPETING, "publisher"):
            peak = max(self._memory.peaks_with_prefix(kind).values()) / MIB
            self._outcome.statistics.append(
                (f"memory of a {kind} process", f"at most {peak:.0f} MiB")
            )

    def _check(self, name: str, passed: bool, detail: str) -> None:
        self._outcome.checks.append(Check(name, passed, detail))


async def _scan(client: TrioClient, bar: Any) -> Log:
    """Read the node's entire local log."""
    log = Log()
    following = 1
    while True:
        events, following, newest = await client.read_events(following, level="local")
        for event in events:
            log.add(event)
        bar.update(log.last_revision)
        if following > newest:
            return log


# The most events that a member can have handled without a committed ack.
UNACKED_MAX: Final = {PARTITIONED: UNCONFIRMED_MAX + 1, COMPETING: IN_FLIGHT_MAX}
