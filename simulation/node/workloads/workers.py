"""A worker that sends raw requests, so that it can settle late, twice, or under another's name.

The workloads for queues, schedules and redeliveries use it, and their reference models check the
results. It fetches jobs or events under a fencing token, and *settles* each with `[id, token,
verdict, argument]`. The verdict `forget` is never sent: the worker lets that lease expire.
"""

from typing import Any, Final

from simulation.node.workloads.clients import RoundsClient
from tremula.client import TrioClient

DONE: Final = "worked.done"
BYTES_MAX: Final = 1 << 20
VERDICTS: Final = (*["ack"] * 4, *["nack"] * 4, "later", "dead", "extend", "extend", "forget")


class PlainWorker:
    """One member of a competing group, or of a queue's group."""

    def __init__(self, owner: RoundsClient[Any], group: str, *, may_leave: bool = True) -> None:
        self._send = owner.send
        self._random = owner.random
        self._group = group
        self._queue = group.removeprefix("job.") if group.startswith("job.") else None
        self._member = f"{group}.w{owner.number}"
        self._may_leave = may_leave
        self._has_joined = False
        self._leased: list[tuple[int, int]] = []  # (id, token)
        self._old: list[tuple[int, int]] = []  # settled or forgotten

    async def work(self, client: TrioClient) -> None:
        """Settle some of its deliveries, and fetch more."""
        random, chance = self._random, self._random.random()
        if chance < 0.03 and self._may_leave:
            await self._send(client, "group.leave", self._member, self._group)
        self._has_joined = self._has_joined and chance > 0.06  # sometimes join again
        if self._queue and self._leased and random.random() < 0.3:
            job_id, token = random.choice([*self._leased, *self._old[-2:]])
            note = (job_id, token, random.choice((None, 50)), "working\n")
            await self._send(client, "job.note", self._queue, self._member, *note)
        await self._settle_some(client)
        await self._fetch(
            client, random.choice((1, 3, 6, 12)), random.choice((1, *[BYTES_MAX] * 9))
        )

    async def drain(self, client: TrioClient) -> None:
        """Complete all that it can get, for as long as it gets more."""
        while True:
            await self._fetch(client, 100, BYTES_MAX)
            answers = [[*delivery, "ack", None] for delivery in self._leased]
            self._leased = []
            if not answers:
                return
            await self._send(client, "group.settle", self._group, self._member, answers, [])

    async def _fetch(self, client: TrioClient, count: int, bytes_max: int) -> None:
        group, member = self._group, self._member
        if not self._has_joined:
            answer = await self._send(client, "group.join", group, member, 3_000)
            self._has_joined = answer.is_ok
        answer = await self._send(client, "group.fetch", group, member, count, bytes_max)
        if answer.error == "unknown_member":
            self._has_joined = False
        elif answer.is_ok:
            token, _, delivered, *_ = answer.result
            events = [event for _, event in delivered if not isinstance(event, int)]
            self._leased += [(event[0], token) for event in events]

    async def _settle_some(self, client: TrioClient) -> None:
        random = self._random
        chosen = dict(each for each in self._leased if random.random() < 0.65)
        if self._old and random.random() < 0.3:
            chosen |= random.sample(self._old[-20:], 1)
        only_acks = random.random() < 0.15  # the product has a fast path for these
        answers, effects = [], []
        for delivery in chosen.items():
            verdict = "ack" if only_acks else random.choice(VERDICTS)
            if verdict != "extend" and delivery in self._leased:
                self._leased.remove(delivery)
                self._old.append(delivery)
            if verdict != "forget":
                answers.append([*delivery, verdict, None if only_acks else self._argument(verdict)])
            if verdict == "ack" and not only_acks and random.random() < 0.4:
                effects.append([delivery[0], self._effects()])
        member = self._member if random.random() < 0.95 else "another"
        if answers:
            await self._send(client, "group.settle", self._group, member, answers, effects)

    def _argument(self, verdict: str) -> object:
        arguments: dict[str, tuple[object, ...]] = {
            "ack": (None, '"text"', b"bytes") if self._queue else (None,),
            "nack": (None, [None, "failed"], [None, "failed"], [0, "again"], [120, "soon"]),
            "later": (0, 300),
            "dead": ("hopeless",),
            "extend": (None, 500, 1_500),
        }
        return self._random.choice(arguments[verdict])

    def _effects(self) -> list[Any]:
        publish = ["publish", [DONE, None, b""]]
        options = {"unique_key": "next", "if_exists": "refuse"}
        submit = ["job.submit", [self._queue or "next", "next", b"", None, None, options]]
        return self._random.choice(([publish], [publish, publish], [publish, submit, submit]))
