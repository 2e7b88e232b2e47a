"""Schedules of every kind that are added, changed, paused, resumed, run and removed.

A run lasts seconds, so some schedules are defined with their first slot in the past, as a node with
a slow clock would define them. That covers cron, time zones and long outages.
`models/schedules.py` checks each firing, and `models/jobs.py` the jobs of runs that overlap.

A *slot* is a time at which a schedule should fire. A *backfill* runs a schedule by hand for a range
of past slots.

In each round, a client sends a random command for one of its own schedules, and acts as a worker
for their jobs. It checks only the responses, such as the stored options and the next slots.
Operations that no client may send, such as premature firings, are proposed inside the leader.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice, takewhile
from random import Random
from typing import Any, Final

import trio

from hooks.schedules import firing, timing
from simulation.node.environment import Environment
from simulation.node.models import expect
from simulation.node.models.jobs import JobsModel
from simulation.node.models.schedules import SchedulesModel, slots
from simulation.node.workloads.clients import ClientsWorkload, RoundsClient
from simulation.node.workloads.workers import PlainWorker
from simulation.true_time import EPOCH_MS
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.errors import TremulaError
from tremula.events.event import Event

NUMBERS: Final = (800, 801)  # each client number identifies a simulated host
PREFIX: Final = "slots."
QUEUE: Final = "slots"
FLAKY_QUEUE: Final = "flaky"  # created and removed at random, so effects on it sometimes fail
QUEUE_OPTIONS: Final = {"lease_ms": 1_000, "max_attempts": 1, "keep_ms": 500}
MISSED: Final = ("all", "latest", "none", None)
OVERLAPS: Final[tuple[dict[str, str], ...]] = (
    {}, {"key": "run"}, {"unique_key": "run"}, {"unique_key": "run", "if_exists": "cancel"},
    {"unique_key": "run", "if_exists": "refuse"},
)  # fmt: skip
MINUTE_MS, DAY_MS = 60_000, 86_400_000
OUTAGES: Final = (
    *((missed, 3, late_ms) for missed in MISSED[:3] for late_ms in (55_000, 61_000)),
    *((missed, count, 5_000) for missed in MISSED[:2] for count in (1_000, 1_001)),
    (None, 2, 90_000),
)
"""(policy, how many slots were missed, how long ago the last one was)."""
CALENDARS: Final = (
    ({"cron": "30 3 * * 0", "zone": "Europe/Riga"}, 245),
    ({"cron": "15 23 * * *", "zone": "America/New_York"}, 14),
    ({"every_ms": DAY_MS // 3, "zone": "Asia/Tokyo"}, 6),
)
"""(timing, days back). The cron schedules reach back across daylight saving changes."""
CLOCK_SLACK_MS: Final = 2_000
CAUGHT_UP_SLOTS_MAX: Final = 2_000
"""After a clock jump of hours, `missed="all"` has more slots to fire than the run has time for.
A schedule that fires this many while its client waits to remove it is evidently catching up."""


class Schedules(ClientsWorkload):
    """Clients that each manage their own schedules, and run the resulting jobs."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.backfills: list[tuple[str, list[int]]] = []  # acknowledged ones only
        self.outages = random.sample([*OUTAGES, *CALENDARS], len(OUTAGES) + len(CALENDARS))
        super().__init__(world, random, SchedulesClient, NUMBERS)
        self._model = SchedulesModel(PREFIX)
        self.models = [self._model, JobsModel([QUEUE])]

    def check(self, events: Sequence[Event]) -> None:
        """Check that each backfill ran for the slots of its period."""
        for name, expected in self.backfills:
            if expected not in self._model.runs[name]:
                raise Violation(f"no backfill of {name} ran for {expected}")


class SchedulesClient(RoundsClient[Schedules]):
    """Sends the commands for a schedule sequentially.

    After an unknown outcome it continues with a new name, so that a late request cannot overtake a
    newer one.
    """

    ROUNDS = 30

    def __init__(
        self, world: Environment, number: int, random: Random, workload: Schedules
    ) -> None:
        super().__init__(world, number, random, workload)
        self._worker = PlainWorker(self, f"job.{QUEUE}")
        self._has_queue = False
        self._names = 0
        self._fired_at_finish: dict[str, int] = {}  # by name, when `finish` first saw it
        self._schedules: dict[str, dict[str, Any]] = {}  # timing and options, by name
        self._firings: dict[str, list[Any]] = {}  # one per schedule, planned too early

    async def play_round(self, client: TrioClient) -> None:
        """See `RoundsClient`."""
        if not self._has_queue:
            response = await self.send(client, "queue.define", QUEUE, QUEUE_OPTIONS)
            self._has_queue = response.is_ok
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._worker.work, client)
            nursery.start_soon(self._send_command, client)
            if self.random.random() < 0.25:
                verb = self.random.choice(("queue.define", "queue.remove"))
                nursery.start_soon(self.send, client, verb, FLAKY_QUEUE)
            if self.workload.outages and self.random.random() < 0.5:
                nursery.start_soon(self._define_in_the_past, self.workload.outages.pop())

    async def finish(self, client: TrioClient) -> bool:
        """Wait until no slot is overdue, and remove the schedules."""
        now_ms = self.world.wall_ms()
        listed = (await self.send(client, "schedule.list")).result
        own = [each for each in listed or () if each["name"].startswith(f"{PREFIX}{self.number}")]
        async with trio.open_nursery() as nursery:
            for each in own:
                is_overdue = each["due_ms"] is not None and each["due_ms"] <= now_ms - 1_000
                before = self._fired_at_finish.setdefault(each["name"], each["fired"])
                if not is_overdue or each["fired"] - before > CAUGHT_UP_SLOTS_MAX:
                    nursery.start_soon(self.send, client, "schedule.remove", each["name"])
        return listed is not None and not own

    def _new_name(self) -> str:
        self._names += 1
        return f"{PREFIX}{self.number}.{self._names}"

    def _draw_effects(self) -> list[Any]:
        random = self.random
        publish = ["publish", [f"{PREFIX}due", None, b""]]
        submit = ["job.submit", [QUEUE, "run", b"", None, None, random.choice(OVERLAPS)]]
        refused = ["job.submit", [QUEUE, "run", b"", None, None, OVERLAPS[-1]]]
        flaky = ["job.cancel", [FLAKY_QUEUE, []]]
        return random.choice((
            [publish], [submit], [submit], [publish, submit], [publish, refused, refused],
            [publish, flaky],
        ))  # fmt: skip

    async def _send_command(self, client: TrioClient) -> None:
        random = self.random
        if len(self._schedules) < 4:
            await self._add(client, self._new_name())
            return
        await self._propose_out_of_turn()
        name = random.choice(list(self._schedules))
        verb = random.choice(("add", "pause", "resume", "resume", "resume", "run", "remove"))
        if verb == "add":
            await self._add(client, name)
        elif verb == "resume":
            await self._resume(client, name)
        elif verb == "run":
            await self._run(client, name)
        else:
            response = await self.send(client, f"schedule.{verb}", name)
            if verb == "remove" or not response.is_ok:
                del self._schedules[name]

    async def _propose_out_of_turn(self) -> None:
        """Propose firings too early and then repeatedly, as deposed leaders may."""
        node = self.world.any_node()
        if node is None:
            return
        for name, definition in self._schedules.items():
            when = definition["timing"]
            if name not in self._firings and "every_ms" in when and "jitter_ms" not in when:
                skipped = 0 if definition.get("missed") == "all" else self.random.randrange(2)
                *passed, next_ms = islice(slots(when, node.machine.wall_ms), skipped + 2)
                # This is one item of `schedule.fire`, for a slot that is still in the future.
                self._firings[name] = [name, passed[0], passed[-1], skipped, next_ms, next_ms, None]
        with trio.move_on_after(0.5):
            await node.client.propose("schedule.fire", [list(self._firings.values())])

    async def _add(self, client: TrioClient, name: str) -> None:
        """Add or replace a schedule with random options, and check what the cluster has stored."""
        random, before_ms = self.random, self._earliest_now_ms()
        self._firings.pop(name, None)
        when = {"every_ms": random.choice((1_000, 1_000, 1_500, 4_000))}
        if random.random() < 0.15:
            when = {"at_ms": before_ms + 1_500}
        when |= random.choice(({}, {}, {"jitter_ms": 400}, {"jitter_ms": 2_500}))
        options = {
            "missed": random.choice(MISSED),
            "times": random.choice((None, None, 1, 3)),
            "pause_after": random.choice((None, 1, 2, 3)),
        }
        arguments = [name, when, self._draw_effects(), options]
        response = await self.send(client, "schedule.add", *arguments)
        previous = self._schedules.pop(name, None)
        if not response.is_ok:
            return
        details = (await self.send(client, "schedule.show", name)).result
        if details is None:
            return
        stored = self._schedules[name] = details["definition"]
        found = {key: stored.get(key) for key in options}
        if stored == previous and {found["missed"], options["missed"]} == {None, "latest"}:
            found["missed"] = options["missed"]  # spelling out the default changes nothing
        expect(f"the options of {name}", found, options)
        expect(f"the timing of {name}", {key: stored["timing"].get(key) for key in when}, when)
        # A slot that has come keeps its interval.
        if "every_ms" in when and stored["timing"] != (previous or {}).get("timing"):
            from_ms = stored["timing"].get("from_ms", 0)
            if not before_ms <= from_ms <= self._latest_now_ms():
                raise Violation(f"schedule {name} counts from {from_ms}, not from its addition")
            if details["last_ms"] is None and not (details["skipped"] or details["is_paused"]):
                expect(f"the first slot of {name}", details["slot_ms"], from_ms + when["every_ms"])
        if when.get("every_ms") == 1_500:  # add it again, as a program does at every start
            response = await self.send(client, "schedule.add", *arguments)
            details = (await self.send(client, "schedule.show", name)).result
            del self._schedules[name]
            if response.is_ok and details is not None:
                self._schedules[name] = details["definition"]

    async def _resume(self, client: TrioClient, name: str) -> None:
        definition = self._schedules[name]
        if "pause_after" in definition:  # it must not pause itself while this request is in flight
            details = (await self.send(client, "schedule.show", name)).result
            if not (details and details["is_paused"]):
                return
        if not (await self.send(client, "schedule.resume", name)).is_ok:
            del self._schedules[name]
            return
        upcoming = (await self.send(client, "schedule.next", name, 3)).result
        if upcoming:
            expected = list(islice(slots(definition["timing"], upcoming[0] - 1), len(upcoming)))
            expect(f"the next slots of {name}", upcoming, expected)
            if upcoming[0] > next(slots(definition["timing"], self._latest_now_ms()), upcoming[0]):
                raise Violation(f"schedule {name} left out a slot after it was resumed")

    async def _run(self, client: TrioClient, name: str) -> None:
        """Backfill a half-open range of past slots, or run the schedule now if it has too few."""
        now_ms, when = self._earliest_now_ms(), self._schedules[name]["timing"]
        past = list(islice(takewhile(lambda slot_ms: slot_ms < now_ms, slots(when, 0)), 4))
        if len(past) < 2:
            await self.send(client, "schedule.run", name)
        elif (await self.send(client, "schedule.run", name, past[0], past[-1])).result is not None:
            self.workload.backfills.append((name, past[:-1]))

    async def _define_in_the_past(self, outage: tuple[Any, ...]) -> None:
        """Define a schedule that has missed slots, from a row of `OUTAGES` or `CALENDARS`."""
        node = self.world.any_node()
        if node is None:
            self.workload.outages.append(outage)
            return
        now_ms, name = node.machine.wall_ms, self._new_name()
        definition: dict[str, Any] = {"effects": [["publish", [f"{PREFIX}due", None, b""]]]}
        if outage in CALENDARS:
            when, days = outage
            after_ms = now_ms - days * DAY_MS
            excluded = datetime.fromtimestamp(now_ms // 1000 - 4 * 86_400, UTC).date().isoformat()
            when = {**when, "excluded": [excluded]}
            definition |= {"missed": "all"}
        else:
            missed, count, late_ms = outage
            after_ms = now_ms - late_ms - count * 10 * MINUTE_MS
            when = {"every_ms": 10 * MINUTE_MS, "from_ms": after_ms}
            definition |= {"missed": missed} if missed else {}
            if count > 3:
                definition["times"] = 5
            elif missed == "all":
                definition |= {"effects": self._draw_effects(), "pause_after": 2}
        if after_ms <= 0:  # all clocks show 1970
            return
        times = firing.next_times(name, timing.parse(when), after_ms)
        expect(f"the first slot of {when}", times[0], next(slots(when, after_ms)))
        for round_ in range(self.random.choice((1, 1, 2))):  # in the second, no slot may fire again
            arguments = [name, {**definition, "timing": when, "round": round_}, *times]
            with trio.move_on_after(1), suppress(TremulaError):
                await node.client.submit_as("operator", "schedule.define", arguments)
            await trio.sleep(0.1)

    def _earliest_now_ms(self) -> int:
        """Return a time that the cluster's clock has reached."""
        return max((event.wall_ms for event in self.world.archive.events[-1:]), default=0)

    def _latest_now_ms(self) -> int:
        """Return a time that no clock is ahead of, as far as the faults of this run allow."""
        options = self.world.options
        if options.faults.keys() & {"clock", "drift"}:
            return EPOCH_MS * 2
        ahead_ms = max(0, options.clock_skew_ms) + max(0, options.clocks_off_ms) + CLOCK_SLACK_MS
        return max(self.world.wall_ms(), EPOCH_MS + int(self.world.time_s() * 1000)) + ahead_ms
