"""A second service beside the shop. It has no options, and records what it accepts and does."""

from collections import defaultdict
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any

from tremula import AsyncHookContext, GiveUp, Run, hook, job, workflow

PAYMENTS, PURCHASES = "payments.changed", "purchases.made"
QUEUE = "parcels"


@dataclass
class Ledger:
    """Each event, start and job has a number of its own."""

    accepted: dict[int, str] = field(default_factory=dict)  # the key of each payment event
    handled: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    started: set[int] = field(default_factory=set)  # the accepted inputs of runs and jobs
    ran: set[int] = field(default_factory=set)
    is_down: bool = False  # its database
    invalid: set[int] = field(default_factory=set)  # the events that its hook gives up

    def hooks(self, name: str = "book", module: str = "books", **options: Any) -> ModuleType:
        """Return the module that a worker loads. Only `books` and its moves keep the ledger."""

        async def book(context: AsyncHookContext) -> None:
            number = context.content()
            if self.is_down:
                raise ConnectionError("the database is down")
            if number in self.invalid:
                raise GiveUp("the amount is missing")
            if module.startswith("books"):
                self.handled[str(context.key)].append(number)

        book.__module__ = module
        loaded = ModuleType(module)
        vars(loaded)[name] = hook(PAYMENTS, name=name, **options)(book)
        return loaded

    def jobs(self) -> list[Any]:
        """Return the functions of its queue."""

        @workflow(QUEUE, on=PURCHASES)
        async def ship(run: Run, number: int) -> None:
            self.ran.add(number)

        @job(QUEUE)
        async def receipt(context: Any, number: int) -> None:
            self.ran.add(number)

        @job(QUEUE)
        async def invoice(context: Any, number: int) -> None:
            self.ran.add(number)

        return [ship, receipt, invoice]

    def check_order(self) -> None:
        for key, numbers in self.handled.items():
            assert numbers == sorted(numbers), f"{key} was handled out of order: {numbers}"

    def unhandled(self) -> set[int]:
        return self.accepted.keys() - {each for done in self.handled.values() for each in done}
