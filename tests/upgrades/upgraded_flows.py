"""A worker for test_workflow_upgrade.py, which runs with release 0.4 too.

Each step appends its name to a file. Steps that are broken work once the file `repaired` exists.
"""

import asyncio
import sys
from pathlib import Path
from typing import Any

from pydantic import BaseModel, Field

import tremula
from tremula import GiveUp, Run, RunCancelled, StepFailed

QUEUE = "upgrade"
FLOWS = {}


def flow(function: Any) -> Any:
    FLOWS[function.__name__] = tremula.workflow(QUEUE)(function)
    return FLOWS[function.__name__]


def note(file: str, name: str) -> str:
    with Path(file).open("a") as calls:
        print(name, file=calls)
    return name


def ship(file: str) -> str:
    if not Path(file).with_name("repaired").exists():
        raise GiveUp("no courier")
    return note(file, "ship")


@flow
async def waiting(run: Run, file: str) -> Any:
    await run.step("reserve", note, file, "reserve")
    signal = await run.wait_for_signal("go")
    payment = await run.wait_for("paid", key=run.id)
    return [signal.content(), payment.content()]


@flow
async def host(run: Run, given: list[str]) -> str:
    file, name = given
    await run.step("drain", note, file, "drain")
    if name != "a":
        await run.wait_for("paid")
    return name


@flow
async def mid_map(run: Run, file: str) -> Any:
    return await run.map("hosts", host, [[file, name] for name in "abcde"], concurrency=2)


@flow
async def dead(run: Run, file: str) -> str:
    await run.step("charge", note, file, "charge")
    return await run.step("ship", ship, file)


@flow
async def compensated(run: Run, file: str) -> str:
    try:
        return await run.step("ship", ship, file)
    except StepFailed:
        await run.step("refund", note, file, "refund")
        raise


@flow
async def in_cleanup(run: Run, file: str) -> None:
    try:
        await asyncio.gather(run.wait_for_signal("never"), run.sleep("long", "1d"))
    except RunCancelled:
        await run.step("undo", note, file, "undo")
        await run.wait_for_signal("go")
        await run.step("notify", note, file, "notify")
        raise


@flow
async def restarted(run: Run, given: Any) -> Any:
    if isinstance(given, str):
        await run.step("bill", note, given, "first")
        await run.restart([given])
    await run.step("bill", note, given[0], "second")
    await run.wait_for_signal("go")
    return run.id


@flow
async def without_id(run: Run, file: str) -> Any:
    await run.step(f"charge {run.id}", note, file, "charge")
    return (await run.wait_for_signal("go")).content()


async def trip(run: Run, file: str, join: Any) -> Any:
    """`flight` fails while `hotel` is running."""
    booked = []
    has_started = asyncio.Event()
    has_failed = asyncio.Event()

    async def hotel() -> None:
        note(file, "hotel")
        has_started.set()
        await has_failed.wait()

    async def flight() -> None:
        await has_started.wait()
        raise GiveUp("full")

    async def stay() -> None:
        for name in ("car", "guide"):
            booked.append(await run.step(name, note, file, name))
        await run.step("hotel", hotel)

    try:
        await join(run.step("flight", flight), stay())
    except* StepFailed:
        has_failed.set()
        await run.step("undo", note, file, "undo")
    await run.wait_for_signal("go")
    await run.sleep("replay", "1ms")
    return booked


@flow
async def after_group(run: Run, file: str) -> Any:
    async def join(*branches: Any) -> None:
        async with asyncio.TaskGroup() as tasks:
            for branch in branches:
                tasks.create_task(branch)

    return await trip(run, file, join)


@flow
async def after_gather(run: Run, file: str) -> Any:
    return await trip(run, file, asyncio.gather)


@flow
async def after_timeout(run: Run, file: str) -> Any:
    async def hotel() -> None:
        note(file, "hotel")
        await asyncio.Event().wait()

    try:
        async with asyncio.timeout(0.05):
            result = await run.step("hotel", hotel)
    except TimeoutError:
        result = await run.step("undo", note, file, "undo")
    await run.wait_for_signal("go")
    await run.sleep("replay", "1ms")
    return result


@flow
async def timed(run: Run, file: str) -> Any:
    try:
        await asyncio.wait_for(run.wait_for_signal("never"), 0.1)
    except TimeoutError:
        await run.step("remind", note, file, "remind")
    async with asyncio.timeout(3_600):
        return (await run.wait_for_signal("go")).content()


class Terms(BaseModel):
    """Release 0.4 stores the field under its alias, and reads the default."""

    days: int = Field(0, serialization_alias="netDays")


def quote(file: str) -> Terms:
    note(file, "quote")
    return Terms(days=30)


@flow
async def aliased(run: Run, file: str) -> int:
    terms = await run.step("quote", quote, file)
    await run.wait_for_signal("go")
    return terms.days


async def main(endpoint: str) -> None:
    async with tremula.open_asyncio_client(endpoint) as client:
        is_old = tremula.__version__.startswith("0.4.")  # it takes no list
        await client.work(QUEUE, FLOWS if is_old else list(FLOWS.values()), concurrency=8)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
