"""The ledger's bad days. What it has accepted is done in order, waits visibly, or was refused."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio

from tests.simulation.derived.workers import Worker
from tests.simulation.month.ledger import PAYMENTS, PURCHASES, QUEUE, Ledger
from tests.simulation.month.model import SETTLE_S, Model, serve_queue
from tremula.errors import Rejected

INCIDENTS: Final = (
    "outage", "redrive", "same_customer", "reuse_id", "share_unique_key", "add_namesake",
    "reach_cap", "fill_cap", "rename_and_forget", "move_hook",
)  # fmt: skip
STARTER: Final = f"{QUEUE}.ship-start"
CAP: Final = 200  # events
TAKEOVER_S: Final = 15  # more than the time after which older code takes over


class Incidents(Model):
    """Adds the methods in `INCIDENTS`. The operator follows the runbooks, and forces nothing."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._ledger = Ledger()
        self._bookkeeper: Worker | None = None
        self._code: dict[str, Any] = {"module": "books", "version": 1}

    async def play(self, operations: Sequence[str], days: int) -> None:
        """Without days, the incidents follow each other, and the shop has no customers."""
        if days:
            return await super().play(operations, days)
        await self._begin()
        for name in self._random.sample(list(operations), len(operations)):
            await getattr(self, name)()
            await self._check_nothing_is_reported()
        return None

    async def _begin(self) -> None:
        await super()._begin()
        program = partial(serve_queue, QUEUE, self._ledger.jobs(), trio.Event())
        self._cluster.spawn("parcels", program)
        self._bookkeeper = await self._start_worker(**self._code)

    async def outage(self) -> None:
        self._ledger.is_down = True
        keys = await self._pay(5)
        await self._cluster.sleep(self._random.choice([3, 12]))
        self._ledger.is_down = False
        await self._pay(keys)
        await self._cluster.sleep(20)
        await self._redrive_all()
        await self._check_books()
        assert not self._ledger.unhandled(), "an outage has needed an operator"

    async def redrive(self) -> None:
        """One of two dead letters is behind a later event of its key."""
        first = next(self._numbers) + 3
        self._ledger.invalid = {first, first + 1}
        overtaken, _ = await self._pay(2)
        await self._pay([overtaken])
        await self._cluster.sleep(SETTLE_S)
        self._ledger.invalid = set()
        await self._redrive_all()
        await self._check_books()
        assert self._ledger.unhandled() == {first}
        await self._client.group("hook.book").purge(await self._dead_letters("hook.book"))
        del self._ledger.accepted[first]

    async def same_customer(self) -> None:
        customer = self._new_name("customer")
        for _ in range(3):
            number = next(self._numbers)
            await self._client.publish(PURCHASES, number, key=customer)
            self._ledger.started.add(number)
        await self._check_starts()

    async def reuse_id(self) -> None:
        run_id = self._new_name("parcel")
        for number in (next(self._numbers), next(self._numbers)):
            with suppress(Rejected):
                await self._client.start_workflow(f"{QUEUE}/ship", number, id=run_id)
                self._ledger.started.add(number)
            await self._cluster.sleep(self._random.choice([0, 1]))
        await self._check_starts()

    async def share_unique_key(self) -> None:
        key = self._new_name("order-")
        for name in ("receipt", "invoice"):
            number = next(self._numbers)
            await self._client.submit(QUEUE, name, {"number": number}, unique_key=key, delay="1s")
            self._ledger.started.add(number)
        await self._check_starts()

    async def add_namesake(self) -> None:
        """Another service has a hook of the same name, also while the ledger's worker is down."""
        other = await self._start_worker(module="mails", version=self._code["version"])
        await self._pay(20)
        await self._check_books()
        assert "the name belongs to" in str(await self._reports()), "the second is not reported"
        await self._stop_worker(self._bookkeeper)
        await self._pay(5)
        await self._cluster.sleep(TAKEOVER_S)
        await self._stop_worker(other)
        await self._recover()

    async def reach_cap(self) -> None:
        """The worker is down while another program rewrites one key."""
        await self._stop_worker(self._bookkeeper)
        await self._pay(20)
        await self._client.request("retention.cap", [CAP, None])
        for number in range(3 * CAP):
            await self._client.put("cache", b"%d" % number)
        await self._cluster.sleep(SETTLE_S)
        *_, cap = await self._client.request("retention.list")
        assert cap["events"] <= CAP, "the cap keeps events that no reader needs"
        await self._recover()
        await self._client.request("retention.cap", [None, None])

    async def fill_cap(self) -> None:
        await self._stop_worker(self._bookkeeper)
        await self._client.request("retention.cap", [CAP, None])
        has_warned, refusal = False, None
        while refusal is None:
            assert len(self._ledger.unhandled()) < 2 * CAP, "the log grows beyond its cap"
            findings = str(await self._client.request("doctor.node"))
            has_warned |= "over half of the log's cap" in findings
            try:
                await self._pay(20)
            except Rejected as error:
                refusal = error
            await self._cluster.sleep(1)
        assert has_warned, "writes are refused without a warning"
        assert 'handler "book"' in refusal.detail
        await self._client.put("cache", b"other writers continue")
        await self._recover()
        await self._pay(1)
        await self._client.request("retention.cap", [None, None])

    async def rename_and_forget(self) -> None:
        await self._stop_worker(self._bookkeeper)
        await self._pay(5)
        renamed = await self._start_worker(name=(name := self._new_name("book")), **self._code)
        with suppress(Rejected):
            await self._client.hooks.forget("book")
        await self._stop_worker(renamed)
        await self._client.hooks.forget(name)
        await self._recover()

    async def move_hook(self) -> None:
        """A rolling deploy moves the function, and is perhaps rolled back."""
        moved = {"module": self._new_name("books"), "version": self._code["version"] + 1}
        for code in [moved, self._code][: self._random.choice([1, 2])]:
            old, self._bookkeeper = self._bookkeeper, await self._start_worker(**code)
            await self._pay(5)
            await self._stop_worker(old)
            await self._pay(5)
            await self._cluster.sleep(TAKEOVER_S)
            assert not self._ledger.unhandled(), "the deploy has not finished"
            self._code = code

    # Checks

    async def _check_books(self) -> None:
        await self._cluster.sleep(SETTLE_S)
        self._ledger.check_order()
        row = await self._client.hooks.info("book")
        missing, visible = self._ledger.unhandled(), row["lag"] + row["dead_letters_held"]
        assert len(missing) <= visible, f"accepted events are lost: {sorted(missing)}"

    async def _check_starts(self) -> None:
        await self._cluster.sleep(SETTLE_S)
        missing, dead = self._ledger.started - self._ledger.ran, await self._dead_letters(STARTER)
        assert len(missing) == len(dead), f"accepted work has not run: {sorted(missing)}"
        if dead:
            assert STARTER in str(await self._reports()), "a refused start is not reported"
            await self._client.group(STARTER).purge(dead)
            self._ledger.started -= missing

    # Helpers

    async def _pay(self, keys: int | Sequence[str]) -> Sequence[str]:
        """Publish an event for each key, or for so many new ones."""
        if isinstance(keys, int):
            keys = [self._new_name("account") for _ in range(keys)]
        for key in keys:
            number = next(self._numbers)
            await self._client.publish(PAYMENTS, number, key=key)
            self._ledger.accepted[number] = key
        return keys

    async def _dead_letters(self, group: str) -> list[int]:
        return [each["revision"] for each in await self._client.group(group).dead_letters()]

    async def _redrive_all(self) -> None:
        if revisions := await self._dead_letters("hook.book"):
            await self._client.group("hook.book").redrive(revisions)

    async def _start_worker(self, **code: Any) -> Worker:
        worker = Worker(self._ledger.hooks(**code))
        self._cluster.spawn(self._new_name("bookkeeper"), worker.serve)
        await self._cluster.sleep(SETTLE_S)
        return worker

    async def _stop_worker(self, worker: Worker | None) -> None:
        assert worker is not None
        await self._cluster.eventually(worker.stop)

    async def _recover(self) -> None:
        self._bookkeeper = await self._start_worker(**self._code)
        await self._check_books()
