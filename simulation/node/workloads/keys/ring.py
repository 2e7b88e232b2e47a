"""FoundationDB's cycle test: each key points to the next, and transactions swap neighbours.

After any number of swaps, the keys still form one cycle. Every page that a reader gets must match
the state at the revision in the response.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, NamedTuple

from simulation.history import Outcome
from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient
from simulation.node.workloads.submissions import WRITE, Submission, Submissions
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.effects import get
from tremula.events.event import Event, WriteData
from tremula.protocol import LINEARIZABLE, LOCAL
from tremula.values.units import as_duration

CLIENTS = 3
NUMBER_FROM = 300  # each client number identifies a simulated host
SIZE = 6
KEYS = [f"ring/{number}" for number in range(SIZE)]
END = "ring0"  # "0" follows "/"
READ_SHARE = 0.4


class PageRead(NamedTuple):
    """A page that was read: the keys from `start` on at `revision`, with their values."""

    start: str
    values: dict[str, int]
    more: bool
    revision: int
    floor: int  # the newest acknowledged revision when the request began
    level: str


class Ring(ClientsWorkload):
    """Several clients on one cycle of keys."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.submissions = Submissions("ring")
        self.pages: list[PageRead] = []
        super().__init__(world, random, RingClient, range(NUMBER_FROM, NUMBER_FROM + CLIENTS))

    def check(self, events: Sequence[Event]) -> None:
        """Check for one cycle after each transaction, and that each page matches its revision."""
        self.submissions.check(events)
        current: dict[str, int] = {}
        states = [current]  # by revision
        for event, following in zip(events, [*events[1:], None], strict=True):
            name = self.submissions.find(event)
            if name is not None and event.topic == WRITE and event.key is not None:
                current = {**current, event.key: int(event.data[WriteData.VALUE])}
                if following is None or self.submissions.find(following) != name:
                    check_ring(current, f"revision {event.revision}")
            states.append(current)
        for page in self.pages:
            found = {
                key: value for key, value in states[page.revision].items() if key >= page.start
            }
            if page.more:
                found = dict(sorted(found.items())[: len(page.values)])
            if found != page.values:
                raise Violation(f"{page} was read, but the state at that revision was {found}")
            if page.level == LINEARIZABLE and page.revision < page.floor:
                raise Violation(f"{page} was read when revision {page.floor} had been acknowledged")


class RingClient(LoopingClient[Ring]):
    """Creates the cycle if it does not exist, then reads it or swaps two neighbours."""

    is_created = False

    async def operate(self, client: TrioClient) -> None:
        if not self.is_created:
            await self._create(client)
        elif self.random.random() < READ_SHARE:
            await self.random.choice([self._read_pages, self._read_in_transaction])(client)
        else:
            await self._swap(client)

    async def _create(self, client: TrioClient) -> None:
        submission = self.workload.submissions.begin()
        submission.planned += [
            (WRITE, key, b"%d" % ((number + 1) % SIZE)) for number, key in enumerate(KEYS)
        ]
        compares = [[KEYS[0], "exists", "=", False]]
        self.is_created = await self._submit(client, submission, compares) is not None

    async def _read_pages(self, client: TrioClient) -> None:
        """Read all keys in one or more pages, each at its own revision."""
        level = self.random.choice([LINEARIZABLE, LINEARIZABLE, LOCAL])
        limit = self.random.choice([2, 4, 100])
        after: str | None = None
        more = True
        while more:
            floor = self.workload.submissions.newest
            request = client.range(
                KEYS[0],
                END,
                limit=limit,
                after=after,
                level=level,
                timeout=as_duration(self.timeout_ms()),
            )
            response = await self.call(f"range {level} after {after}", request)
            if not response.is_ok:
                return
            entries, more, revision = response.result
            values = {entry.key: int(entry.value) for entry in entries}
            start = KEYS[0] if after is None else after + "\0"
            self.workload.pages.append(PageRead(start, values, more, revision, floor, level))
            after = entries[-1].key if entries else None

    async def _read_in_transaction(self, client: TrioClient) -> None:
        request = client.txn([], [get(key) for key in KEYS], timeout=as_duration(self.timeout_ms()))
        response = await self.call("read all", request)
        if response.is_ok:
            rows = response.result[1]
            check_ring({row[0]: int(row[1]) for row in rows if row}, "a transaction's reads")

    async def _swap(self, client: TrioClient) -> None:
        """Turn first -> second -> third -> fourth into first -> third -> second -> fourth."""
        number = self.random.randrange(SIZE)
        numbers, rows = [number], []
        for _ in range(3):
            request = client.get(KEYS[number], timeout=as_duration(self.timeout_ms()))
            response = await self.call(f"get {KEYS[number]}", request)
            if not response.is_ok:
                return
            if response.result is None:
                raise Violation(f"{KEYS[number]} is gone")
            rows.append(response.result)
            number = int(response.result.value)
            numbers.append(number)
        first, second, third, fourth = numbers
        submission = self.workload.submissions.begin()
        submission.planned += [
            (WRITE, KEYS[first], b"%d" % third),
            (WRITE, KEYS[second], b"%d" % fourth),
            (WRITE, KEYS[third], b"%d" % second),
        ]
        if self.random.random() < 0.5:
            compares = [[row.key, "value", "=", row.value] for row in rows]
        else:
            compares = [[row.key, "mod_revision", "=", row.mod_revision] for row in rows]
        await self._submit(client, submission, compares)

    async def _submit(
        self, client: TrioClient, submission: Submission, compares: list[Any]
    ) -> bool | None:
        """Submit a transaction. Return whether its comparisons held, or None after an error."""
        args = [compares, submission.items]
        timeout_ms = self.timeout_ms()
        request = client.request(
            "txn", args, timeout=as_duration(timeout_ms), trace=submission.trace
        )
        what = f"txn {submission.name} {[(key, value) for _, key, value in submission.planned]}"
        response = await self.call(what, request)
        if not response.is_ok:
            self.workload.submissions.end(submission, response.outcome)
            return None
        succeeded, revisions = response.result
        outcome = Outcome.OK if succeeded else Outcome.FAIL
        self.workload.submissions.end(submission, outcome, revisions)
        return bool(succeeded)


def check_ring(values: Mapping[str, int], when: str) -> None:
    """Raise Violation unless the values form one cycle over all keys."""
    at, steps = KEYS[0], 0
    while at in values and steps < SIZE:
        at, steps = KEYS[values[at]], steps + 1
        if at == KEYS[0]:
            break
    if at != KEYS[0] or steps != SIZE or len(values) != SIZE:
        raise Violation(f"no ring at {when}: {values}")
