"""A shop with a workflow, its child, a job, a hook with calls and timers, and a webhook."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, NamedTuple

import trio

from hooks.outgoing.http_client import Response, Sender
from tremula import AsyncHookContext, GiveUp, Run, hook, job, publish, send, workflow

KINDS = ("order", "mail", "stock")  # the functions that deploys change
EXPIRED = "shop.expired"  # the topic of the webhook


class Function(NamedTuple):
    """One function's queue and name in a release. A hook has no queue."""

    queue: str | None
    name: str
    renamed_from: str | None = None
    is_deployed: bool = True

    @property
    def address(self) -> str:
        return self.name if self.queue is None else f"{self.queue}/{self.name}"


class Release(NamedTuple):
    """One version of the code."""

    order: Function = Function("orders", "order")
    mail: Function = Function("orders", "mail")
    stock: Function = Function(None, "stock")

    def changed(self, kind: str, **changes: Any) -> Release:
        return self._replace(**{kind: getattr(self, kind)._replace(**changes)})


@dataclass
class Shop:
    """The code, and the outside world on which it acts."""

    charges: Counter[str] = field(default_factory=Counter)  # by order, like the next
    mails: Counter[str] = field(default_factory=Counter)
    broken: set[str] = field(default_factory=set)  # orders that die while their child waits

    def jobs(self, release: Release) -> dict[str, list[Any]]:
        """Return the job functions of a release by queue."""

        @workflow("payments")
        async def charge(run: Run, order_id: str) -> None:
            async def pay() -> None:
                self.charges[order_id] += 1

            await run.sleep("cooling off", "12h")
            await run.step("pay", pay)

        async def order(run: Run) -> None:
            async def check() -> None:
                await trio.sleep(1)  # sleep: the child starts meanwhile, on the simulator's clock
                if run.id in self.broken:
                    raise GiveUp("the address is missing")

            await run.call("reserve", release.stock.name, topic="stock.reserve", key=run.id)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run.step, "check", check)
                await run.child("charge", charge, run.id)
            await run.wait_for_signal("delivered")

        async def mail(job: Any) -> None:
            self.mails[job.data.decode()] += 1

        by_queue: dict[str, list[Any]] = {"payments": [charge]}
        for (queue, name, former, is_deployed), decorator, function in (
            (release.order, workflow, order),
            (release.mail, job, mail),
        ):
            options: Any = {} if former is None else {"renamed_from": former}
            if queue is not None and is_deployed:
                declared = decorator(queue, name=name, **options)(function)
                by_queue.setdefault(queue, []).append(declared)
        return by_queue

    def hooks(self, release: Release) -> ModuleType:
        """Return the module that the hook worker of a release loads."""

        @hook("stock.*", name=release.stock.name, renamed_from=release.stock.renamed_from)
        async def stock(context: AsyncHookContext) -> Any:
            if context.topic == "stock.reserve":
                return send(stock, topic="stock.expire", key=context.key, delay="30h", name="hold")
            return publish(EXPIRED, b"", key=context.key)

        module = ModuleType(__name__)
        vars(module)["stock"] = stock
        return module


class Receiver(Sender):
    """The other end of the webhook."""

    def __init__(self) -> None:
        self.accepted = 0
        self.is_overloaded = False

    async def post(
        self, url: str, headers: Mapping[str, str], body: bytes, rest_s: float | None = None
    ) -> Response:
        if self.is_overloaded:
            return Response(429, {"retry-after": "3600"}, b"")
        self.accepted += 1
        return Response(204, {}, b"")
