"""Two teams run their own hooks on one cluster.

Each has a narrow token, and an environment with the client and a dependency that the other cannot
use. The code of `search` hangs and segfaults throughout. In each round both teams deploy and roll
back. Then one worker of each is killed, the other is paused, and the leader is killed.
"""

import shutil
import signal
import sysconfig
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import quantiles
from typing import Annotated, Final, NamedTuple

import trio
import typer

from proofs.access.admin import kill_leader, open_admin_client
from proofs.reporting.bars import Bars
from proofs.reporting.command import run_proof
from proofs.reporting.outcome import Check, Outcome
from tests.harness.environments import Environment
from tests.harness.growing_files import complete_lines
from tests.harness.paths import ROOT
from tests.harness.processes import RealCluster
from tests.harness.waiting import until
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tremula import TrioClient, publish

EVENTS_PER_ROUND: Final = 50_000
KEYS: Final = 100
HARMS: Final = ("segfault", "hang", "spin")
STEP_S: Final = 10.0  # each step spreads its events over this time, so that its faults meet some
BATCHES_PER_STEP: Final = 100
PAUSE_S: Final = 12.0  # longer than a lease
DELAY_S_MAX: Final = 0.5  # half of the time for which the harmful code blocks its own process
STEPS: Final = ("quiet", "harm", "deploy", "rollback", "faults")


class _Call(NamedTuple):
    number: int
    version: int
    delay_s: float  # since the event was published


class _Team:
    def __init__(self, name: str, cluster: RealCluster, token: str, stack: ExitStack) -> None:
        self.name = name
        self.folder = cluster.folder / name
        self.workers: list[WorkerProcess] = []  # the last two are alive
        self.steps: list[str] = []  # in which each event was published, by its number
        self.effects: list[int] = []
        self.exit_codes: list[int] = []
        self._endpoints = [str(cluster.endpoint(each)) for each in cluster.nodes]
        self._token = token
        self._stack = stack
        self._environment = Environment(self.folder / "environment")
        self._install()

    def _install(self) -> None:
        packages = self._environment.packages
        (packages / "tremula").symlink_to(ROOT / "tremula")
        (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
        (packages / "library.py").write_text(f"WORKS_FOR = {self.name!r}")
        for version in (1, 2):
            release = self.folder / str(version)
            release.mkdir()
            shutil.copy(Path(__file__).with_name("team_hooks.py"), release)
            (release / "release.py").write_text(f"TEAM = {self.name!r}\nVERSION = {version}")

    async def start_worker(self, version: int) -> None:
        self._endpoints.append(self._endpoints.pop(0))  # so that the workers use all nodes
        worker = WorkerProcess(
            ",".join(self._endpoints),
            self.folder / str(version),
            *SUPERVISED,
            "team_hooks",
            "--grace=200ms",
            python=str(self._environment.python),
            PYTHONPATH="",
            TREMULA_TOKEN=self._token,
        )
        self.workers.append(self._stack.enter_context(worker))
        await until(lambda: HOOKS_READY in worker.log, lambda: worker.log)

    async def stop_worker(self, worker: WorkerProcess) -> None:
        self.exit_codes.append(await trio.to_thread.run_sync(worker.stop))

    async def deploy(self, version: int) -> None:
        for old in self.workers[-2:]:
            await self.start_worker(version)
            await self.stop_worker(old)

    async def kill_and_pause(self) -> None:
        killed, paused = self.workers[-2:]
        killed.process.kill()
        paused.process.send_signal(signal.SIGSTOP)
        await self.start_worker(1)
        await trio.sleep(PAUSE_S)
        paused.process.send_signal(signal.SIGCONT)

    async def send(self, client: TrioClient, step: str, count: int) -> None:
        """Publish events, and wait for their effects."""
        numbers = range(len(self.steps), len(self.steps) + count)
        self.steps += [step] * count
        size = max(1, count // BATCHES_PER_STEP)
        topic = f"{self.name}.items"
        for first in range(0, count, size):
            await client.publish_batch(
                publish(topic, {"number": each, "sent_at": time.time()}, key=str(each % KEYS))
                for each in numbers[first : first + size]
            )
            await trio.sleep(STEP_S * size / count)
        await until(lambda: len(self.effects) >= len(self.steps), f"{self.name} finishes {step}")

    async def collect_effects(self, client: TrioClient) -> None:
        async with client.subscribe(f"{self.name}.done", "earliest") as events:
            async for event in events:
                self.effects.append(event.content())

    def calls(self, *steps: str) -> list[_Call]:
        rows = map(str.split, complete_lines(self.folder / "calls"))
        calls = [_Call(int(number), int(version), float(delay)) for number, version, delay in rows]
        return [each for each in calls if self.steps[each.number] in steps]

    def repeats(self, *steps: str) -> int:
        calls = self.calls(*steps)
        return len(calls) - len({each.number for each in calls})

    def delay_s(self, step: str) -> float:
        """Return the 95th percentile."""
        return quantiles([each.delay_s for each in self.calls(step)], n=20)[-1]


class _Run:
    def __init__(self, cluster: RealCluster, client: TrioClient, teams: list[_Team]) -> None:
        self.harms: Counter[str] = Counter()  # by outcome
        self._cluster = cluster
        self._client = client
        self._teams = teams

    async def run_step(self, step: str, events: int) -> None:
        actions: list[Callable[[], Awaitable[None]]] = []
        if step == "deploy":
            actions = [partial(team.deploy, 2) for team in self._teams]
        elif step == "rollback":
            actions = [partial(team.deploy, 1) for team in self._teams]
        elif step == "faults":
            actions = [self._kill_leader, *(team.kill_and_pause for team in self._teams)]
        if step != "quiet":
            actions.append(self._do_harm)
        async with trio.open_nursery() as nursery:
            for team in self._teams:
                nursery.start_soon(team.send, self._client, step, events)
            await trio.sleep(STEP_S / 10)
            for action in actions:
                nursery.start_soon(action)

    async def _do_harm(self) -> None:
        for harm in HARMS:
            revision = await self._client.publish("search.harms", harm, key=harm)
            handled = await self._client.wait_handled("search.harm", revision, timeout="90s")
            self.harms[handled.state] += 1

    async def _kill_leader(self) -> None:
        await trio.sleep(STEP_S / 2)
        await kill_leader(self._cluster, self._client, down_s=STEP_S / 2)


async def prove(folder: Path, events: int, bars: Bars) -> Outcome:
    """Run the proof in an empty folder."""
    began = trio.current_time()
    steps = STEPS * max(1, events // EVENTS_PER_ROUND)
    async with RealCluster(folder) as cluster, open_admin_client(cluster) as client:
        with ExitStack() as stack, bars.phase("events", events) as bar:
            teams = [
                _Team(name, cluster, await _create_token(client, name), stack)
                for name in ("billing", "search")
            ]
            run = _Run(cluster, client, teams)
            async with trio.open_nursery() as nursery:
                for team in teams:
                    nursery.start_soon(team.collect_effects, client)
                    await team.start_worker(1)
                    await team.start_worker(1)
                for step in steps:
                    await run.run_step(step, events // len(steps) // len(teams))
                    bar.update(sum(len(team.steps) for team in teams))
                for team in teams:
                    for worker in team.workers[-2:]:
                        await team.stop_worker(worker)
                nursery.cancel_scope.cancel()
            workers = [worker for team in teams for worker in team.workers]
            await until(lambda: not any(each.pids() for each in workers), "no process is left")
    outcome = Outcome()
    outcome.checks = [check for team in teams for check in _check_team(team)]
    outcome.checks += _check_isolation(teams[0], run.harms)
    handled = sum(len(team.steps) for team in teams)
    outcome.statistics = [
        ("events", f"{handled:,} in {trio.current_time() - began:.0f} s"),
        ("rounds", f"{len(steps) // len(STEPS)}, each with the steps {', '.join(STEPS)}"),
        *((f"repeated calls of {team.name}", str(team.repeats(*STEPS))) for team in teams),
    ]
    return outcome


async def _create_token(client: TrioClient, team: str) -> str:
    grants = [f"handlers.manage:{team}.*", f"topics.read:{team}.*", f"topics.publish:{team}.done"]
    return str((await client.tokens.create(team, grants))["token"])


def _check_team(team: _Team) -> list[Check]:
    by_key = defaultdict(list)
    for number in team.effects:
        by_key[number % KEYS].append(number)
    wrong = [key for key in range(KEYS) if by_key[key] != [*range(key, len(team.steps), KEYS)]]
    overlaps = len(list(team.folder.glob("*.overlap")))
    versions = Counter(each.version for each in team.calls(*STEPS))
    after_rollback = {each.version for each in team.calls("faults")}
    return [
        Check(
            f"{team.name}: each effect applied once, in order per key",
            not wrong,
            f"{len(team.effects):,} of {len(team.steps):,}, {len(wrong)} wrong keys",
        ),
        Check(f"{team.name}: no two calls for one key overlapped", not overlaps, f"{overlaps} did"),
        Check(
            f"{team.name}: version 2 ran until its rollback",
            versions[2] > 0 and after_rollback == {1},
            f"{versions[2]:,} calls",
        ),
        Check(
            f"{team.name}: the workers drained",
            not any(team.exit_codes),
            f"{len(team.exit_codes)} exits, with the codes {set(team.exit_codes)}",
        ),
    ]


def _check_isolation(healthy: _Team, harms: Counter[str]) -> list[Check]:
    repeats = healthy.repeats("quiet", "harm", "deploy", "rollback")
    quiet_s = healthy.delay_s("quiet")
    harmed_s = healthy.delay_s("harm")
    return [
        Check(
            "the harmful events are dead letters", set(harms) == {"dead_letter"}, str(dict(harms))
        ),
        Check(
            "neither they nor a deploy repeated a call of billing", not repeats, f"{repeats} did"
        ),
        Check(
            "they did not delay billing",
            harmed_s <= quiet_s + DELAY_S_MAX,
            f"95% began within {harmed_s * 1000:.0f} ms, and without them {quiet_s * 1000:.0f} ms",
        ),
    ]


def main(
    events: Annotated[int, typer.Option("--events", min=1_000, help="For both teams.")] = 200_000,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the data and the logs.")] = False,
) -> None:
    """Run two teams' hooks while their workers are deployed, rolled back, killed and paused."""
    title = "three nodes, and two teams with two workers each"
    run_proof(title, lambda folder, bars: prove(folder, events, bars), keep=keep)


if __name__ == "__main__":
    typer.run(main)
