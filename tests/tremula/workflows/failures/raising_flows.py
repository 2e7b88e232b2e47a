"""Workflows whose steps declare their exceptions. The tests replace `is_repaired`."""

import asyncio
from dataclasses import dataclass
from datetime import date
from typing import Any

from tremula import BlockingRun, Decline, Retry, Run, StepFailed, current_step, workflow
from tremula.errors import Malformed


@dataclass(frozen=True, slots=True)
class Item:
    name: str
    back_on: date


class OutOfStock(Exception):
    def __init__(self, item: Item, *, missing: int) -> None:
        super().__init__(f"{missing} of {item.name}")
        self.item = item
        self.missing = missing


class Discontinued(OutOfStock):
    pass


BOOK = Item("book", date(2030, 1, 2))


def is_repaired(name: str) -> bool:
    raise NotImplementedError


def reserve(name: str) -> str:
    if is_repaired(name):
        return name
    current_step().store.put("reserved", name)
    raise OutOfStock(BOOK, missing=2)


@workflow("stock")
async def outcomes(run: Run) -> list[Any]:
    async def decline() -> None:
        if current_step().attempt == 1:
            raise Retry("1ms")
        raise Decline("too little", {"missing": 4})

    async def hang() -> None:
        await asyncio.sleep(60)

    async def unstorable() -> None:
        raise LookupError(object())

    async def look_up() -> None:
        raise Malformed("a request of the step")

    steps: dict[str, tuple[Any, Any]] = {
        "own": (lambda: reserve("own"), OutOfStock),
        "decline": (decline, (Exception, Decline)),
        "refusal": (look_up, Malformed),
        "undeclared": (lambda: reserve("undeclared"), KeyError),
        "timeout": (hang, TimeoutError),
        "result": (object, Exception),
        "unstorable": (unstorable, LookupError),
    }
    seen = []
    for name, (function, raises) in steps.items():
        try:
            await run.step(name, function, raises=raises, timeout="1s", backoff=["1ms"])
        except OutOfStock as error:
            seen.append([str(error), error.item == BOOK])
        except Decline as error:
            seen.append([error.reason, error.details])
        except Malformed as error:  # like a refusal of the run's own requests
            seen.append([type(error).__name__])
        except StepFailed as error:
            seen.append([error.error_type])
    await run.sleep("replay", "1s")
    return seen


@workflow("stock")
async def uncaught(run: Run) -> list[str]:
    return await asyncio.gather(*(run.step(n, reserve, n, raises=OutOfStock) for n in "ab"))


@workflow("stock", retry_after_cleanup=False)
def blocking(run: BlockingRun) -> int:
    try:
        run.step("reserve", reserve, "sync", raises=OutOfStock)
    except OutOfStock as error:
        run.step("apologize", int)
        run.sleep("replay", "1s")
        return error.missing
    return 0
