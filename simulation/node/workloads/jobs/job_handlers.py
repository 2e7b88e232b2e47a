"""Job functions that run on the nodes and under `client.work`.

They succeed, fail, snooze, give up, time out and are cancelled, while their workers stop, crash and
are partitioned. A function works in ticks, so time during which its process was frozen does not
count against it. `models/attempts.py` checks what the workers reported about each run.

Each job's payload is its *plan*: for how many ticks the function works, and how it ends.
"""

import logging
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final, cast

import trio

from pubsub.group_state import job_tables as tables
from simulation.node.environment import Environment
from simulation.node.machine import Machine
from simulation.node.models.attempts import RACES_MAX, SNOOZE_MS, AttemptsModel, FunctionRun
from simulation.node.models.jobs import JobsModel
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.handler_checks import SELECTOR, add_labels, is_selector_unmatched
from simulation.violation import Violation
from tremula import effects
from tremula.client import TrioClient
from tremula.client.api.jobs.work import worker as job_worker
from tremula.client.api.jobs.work.attempt import ClaimedAttempt
from tremula.events.event import Event
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import job
from tremula.runtime.api.exceptions import GiveUp, Snooze
from tremula.runtime.calls.context import JobContext
from tremula.runtime.loading.registry import Registry
from tremula.values.units import as_duration

PRODUCER, WORKERS = 930, (931, 932)  # client numbers; each number is a simulated host
ON_NODES, ON_CLIENTS = "handled", "worked"  # the two queues
OPTIONS: Final = {"lease_ms": 2_000, "max_attempts": 2, "losses_max": 2, "backoff_ms": [100]}
CONCURRENCY: Final = {"small": 1, "large": 3}  # by job name, on each node
HANDLER_TIMEOUT_MS: Final = 600
TICK_MS: Final = 50
SLACK_TICKS: Final = 3  # how long a function may keep running after it should have stopped
CANCEL_TICKS: Final = 10  # nodes poll twice a second; also the client workers' grace period
PLANS: Final = ("result", "effects", "fail", "snooze", "give up")
DURATIONS: Final = ((1, None), (1, None), (4, None), (20, 200), (20, None), (60, 5_000))
"""(ticks, the job's timeout_ms)."""

# The workers log each planned failure, which Python would otherwise print.
logging.getLogger("tremula.jobs").addHandler(logging.NullHandler())


class JobHandlers(ClientsWorkload):
    """One producer, two handlers on every node, and two client workers."""

    def __init__(self, world: Environment, random: Random) -> None:
        super().__init__(world, random, PlannedJobProducer, [PRODUCER])
        self.is_defined = False
        self.running: list[FunctionRun] = []
        self._attempts = AttemptsModel([ON_NODES, ON_CLIENTS])
        self._started: set[int] = set()
        self._jobs = JobsModel([ON_NODES, ON_CLIENTS])
        self.models = [self._jobs, self._attempts]

    def register(self, machine: Machine, registry: Registry) -> None:
        """See `Workload`."""
        add_labels(machine)
        for name, concurrency in CONCURRENCY.items():
            options: Any = {"concurrency": concurrency, "timeout": f"{HANDLER_TIMEOUT_MS}ms"}
            options |= {"scope": "selector", "selector": SELECTOR}
            registry.add(job(ON_NODES, name, name=name, **options)(self._handler(machine, name)))

    def begin(self, nursery: trio.Nursery) -> None:
        """See `Workload`."""
        super().begin(nursery)
        for number in WORKERS:
            nursery.start_soon(self._work, number, self.fork_random())

    def check(self, events: Sequence[Event]) -> None:
        """Check the settlements, and that notes arrive. A partitioned worker may lose its notes."""
        self._attempts.check()
        notes = [
            (job.progress, job.log)
            for job in self._jobs.queues[ON_NODES].jobs_in_state("completed")
        ]
        if len(notes) >= RACES_MAX and (50, "half\n") not in notes:
            raise Violation(f"no completed job has its progress and its log: {notes}")

    def _handler(self, machine: Machine, name: str) -> Callable[..., Any]:
        async def handle(context: HookContext) -> object:
            if context.topic != name:
                raise self._violation(f"handler {name} got a job called {context.topic}")
            if machine.labels != SELECTOR:
                raise self._violation(
                    f"{machine.name} runs a job although the selector excludes it"
                )
            node, plan = machine.node, context.content()
            assert node is not None, "it runs this handler"
            run = FunctionRun(
                ON_NODES, context.revision, context.fencing_token, context.attempt,
                f"{machine.name}.{machine.start_count}/{name}",
                plan["timeout_ms"] or HANDLER_TIMEOUT_MS,
            )  # fmt: skip
            context.progress(50, "half")

            def is_cancelled() -> bool:
                connection = node.machine.connection
                return machine.has_core and tables.running_state(connection, run.job)[1]

            return await self._run(run, plan, CONCURRENCY[name], is_cancelled)

        return handle

    async def _work(self, number: int, random: Random) -> None:
        """Run successive worker processes, stopping each one while the faults last."""

        @job(ON_CLIENTS, ">", keep="1h")  # as the model of jobs expects
        async def function(context: JobContext) -> object:
            plan, token = context.content(), context.fencing_token
            run = FunctionRun(
                ON_CLIENTS, context.id, token, context.attempt, str(number), plan["timeout_ms"]
            )
            claimed = cast(ClaimedAttempt, context.job).job  # `cancelled` includes a lost lease
            return await self._run(run, plan, 2, claimed.cancelling.is_set)

        options: Any = {"concurrency": 2, "grace": f"{CANCEL_TICKS * TICK_MS}ms"}
        while True:
            await trio.sleep(0.2)
            if self.is_defined:
                stop = trio.Event()
                life_s = random.uniform(1, 6)
                if trio.current_time() + life_s < self.world.options.safety_s:
                    self.world.site.scheduler.after(life_s, stop.set)
                async with self.world.open_client(number, random) as client:
                    await job_worker.work(client, ON_CLIENTS, [function], stop, options)

    async def _run(
        self,
        run: FunctionRun,
        plan: dict[str, Any],
        concurrency: int,
        is_cancelled: Callable[[], bool],
    ) -> object:
        """Work for the planned number of ticks, and end as planned."""
        if sum(other.worker == run.worker for other in self.running) >= concurrency:
            raise self._violation(f"{run.worker} runs more than {concurrency} jobs at a time")
        is_first = run.job not in self._started
        self._started.add(run.job)
        self._attempts.add(run)
        self.running.append(run)
        began_s = trio.current_time()
        try:
            await self._tick(run, plan["ticks"], is_cancelled)
        finally:
            self.running.remove(run)
            run.took_ms = (trio.current_time() - began_s) * 1000
        run.outcome = plan["end"] if is_first or plan["end"] != "snooze" else "result"
        if run.outcome == "effects":
            return [effects.publish("handled.done", str(run.job))]
        if run.outcome == "result":
            return run.job
        errors = {"fail": ValueError("failed"), "give up": GiveUp("gave up")}
        raise errors.get(run.outcome) or Snooze(delay=f"{SNOOZE_MS}ms")

    async def _tick(self, run: FunctionRun, ticks: int, is_cancelled: Callable[[], bool]) -> None:
        lost = cancelled = 0
        for tick in range(ticks):
            await trio.sleep(TICK_MS / 1000)
            lost += self._jobs.leases.has_ended(run.job, f"job.{run.queue}", run.token)
            cancelled += is_cancelled()
            if lost > SLACK_TICKS:
                raise self._violation(f"{run} still runs after its lease")
            if cancelled > CANCEL_TICKS + SLACK_TICKS:
                raise self._violation(f"{run} still runs after it was cancelled")
            if run.timeout_ms is not None and tick > run.timeout_ms // TICK_MS + SLACK_TICKS:
                raise self._violation(f"{run} still runs after its timeout")

    def _violation(self, message: str) -> Violation:
        """Fail the run. Raising inside a job's function would only fail an attempt."""
        violation = Violation(message)
        self.world.fail(violation)
        return violation


class PlannedJobProducer(RoundsClient[JobHandlers]):
    """Submits jobs with a plan for their function, and cancels some running jobs."""

    ROUNDS = 25

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        random, workload = self.random, self.workload
        if not workload.is_defined:
            responses = [
                await self.send(client, "queue.define", queue, OPTIONS)
                for queue in (ON_NODES, ON_CLIENTS)
            ]
            workload.is_defined = all(response.is_ok for response in responses)
            return
        long = [run for run in workload.running if run.timeout_ms == DURATIONS[-1][1]]
        if long and random.random() < 0.2:
            run = long[-1]
            await self.send(client, "job.cancel", run.queue, [run.job])
        jobs = [self._draw_job(queue) for queue in (ON_NODES, ON_NODES, ON_CLIENTS)]
        await self.send(client, "txn", [], effects.items(jobs), [])

    async def finish(self, client: TrioClient) -> bool:
        """Return whether all jobs have finished, except those without a handler."""
        listed = [await self.send(client, "job.list", queue) for queue in (ON_NODES, ON_CLIENTS)]
        if any(not response.is_ok for response in listed):
            return not self.workload.is_defined
        jobs = [each for response in listed for each in response.result]
        if is_selector_unmatched(self.world):
            jobs = [each for each in jobs if each["queue"] != ON_NODES]
        await trio.sleep(0.3)
        return all(each["ended_ms"] is not None or each["name"] == "unknown" for each in jobs)

    def _draw_job(self, queue: str) -> effects.Effect:
        random = self.random
        ticks, timeout_ms = random.choice(DURATIONS)
        name = "large" if ticks > 4 else random.choice(("small", "small", "small", "unknown"))
        plan = {"ticks": ticks, "timeout_ms": timeout_ms, "end": random.choice(PLANS)}
        options: Any = {"timeout": as_duration(timeout_ms), "max_attempts": 1} if ticks > 4 else {}
        return effects.submit(queue, name if queue == ON_NODES else "large", plan, **options)
