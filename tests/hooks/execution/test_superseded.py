"""A redrive never makes a handler undo a newer change of a key."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from pubsub.consumer_groups import dead_letters
from pubsub.group_state import failed_changes
from tests.harness.waiting import until
from tests.hooks.fleet import Fleet, running_fleet
from tremula.effects import put
from tremula.runtime.api.context import HookContext


class Mirror:
    """A handler that copies values. It fails while it is down, and waits at `gate`."""

    def __init__(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self.is_down = False
        self.gate = trio.Event()
        self.gate.set()
        self.copied: list[bytes | None] = []

    async def handle(self, context: HookContext) -> object:
        await self.gate.wait()
        if self.is_down or context.event.value == b"bad":
            raise ConnectionError
        if context.event.value == b"conflict":
            return put("other", b"", expected_revision=1)
        self.copied += [event.value for event in context.events]
        return None

    async def write(self, *values: bytes, is_down: bool = False) -> list[int]:
        """Write values to one key, and wait until they are handled or dead."""
        self.is_down = is_down
        revisions = [self.fleet.cluster.put("k", value) for value in values]
        await self.fleet.until_done("h")
        self.is_down = False
        return revisions

    async def redrive(self, revisions: list[int], *force: bool) -> list[int]:
        redriven = self.fleet.cluster.do("dlq.redrive", "hook.h", revisions, *force)
        await self.fleet.until_done("h")
        return [revision for revision, _ in redriven]

    def letters(self, field: str) -> list[Any]:
        found = dead_letters.listing(self.fleet.cluster.connection, "hook.h")
        return [letter[field] for letter in found or ()]

    @property
    def tracked(self) -> int:
        return int(self.fleet.cluster.connection.execute("SELECT count(*) FROM failed_changes").get)


@asynccontextmanager
async def mirroring(**keys: object) -> AsyncIterator[Mirror]:
    async with running_fleet() as fleet:
        mirror = Mirror(fleet)
        fleet.add_handler("h", mirror.handle, max_attempts=1, on_failure="dead_letter", **keys)
        await fleet.start("a")
        yield mirror


@pytest.mark.slow
async def test_a_superseded_change_is_sent_only_by_force(clock: MockClock) -> None:
    """The dead letter stays, and is listed as superseded."""
    async with mirroring() as mirror:
        old = await mirror.write(b"old", is_down=True)
        await mirror.write(b"new")
        assert await mirror.redrive(old) == []
        assert (mirror.copied, mirror.letters("superseded")) == ([b"new"], [True])
        assert await mirror.redrive(old, True) == old
        assert (mirror.copied, mirror.tracked) == ([b"new", b"old"], 0)


@pytest.mark.slow
async def test_only_changes_before_the_last_handled_one_are_left(clock: MockClock) -> None:
    """Dead letters do not supersede each other, so the others arrive in order."""
    async with mirroring() as mirror:
        early = await mirror.write(b"1", is_down=True)
        await mirror.write(b"2")
        late = await mirror.write(b"3", b"4", is_down=True)
        assert await mirror.redrive(early + late) == late
        assert mirror.copied == [b"2", b"3", b"4"]


async def test_a_redriven_change_supersedes_older_ones(clock: MockClock) -> None:
    """This holds in one request and across requests."""
    async with mirroring() as mirror:
        first, second, third = await mirror.write(b"1", b"2", b"3", is_down=True)
        await mirror.redrive([third, second])
        assert await mirror.redrive([first]) == []
        assert (mirror.copied, mirror.letters("superseded")) == ([b"3"], [True, True])


@pytest.mark.parametrize("failing", [b"bad", b"conflict"])
async def test_a_change_is_superseded_within_one_checkpoint(
    clock: MockClock, failing: bytes
) -> None:
    """The dead letter does not exist yet when the newer change is handled."""
    async with mirroring() as mirror:
        await mirror.write(failing, b"new")
        assert mirror.letters("superseded") == [True]


@pytest.mark.slow
async def test_unhandled_changes_supersede_nothing(clock: MockClock) -> None:
    """One does not pass the filter, one has rejected effects, and one is of another key."""
    async with mirroring(filter='data.value != "ignored"') as mirror:
        old = await mirror.write(b"old", is_down=True)
        mirror.fleet.cluster.put("k2", b"other")
        await mirror.write(b"ignored", b"conflict")
        assert await mirror.redrive(old) == old
        assert mirror.copied == [b"other", b"old"]


@pytest.mark.parametrize("keys", [{}, {"debounce": "500ms"}, {"batch_max": 4}], ids=str)
async def test_a_redrive_does_not_follow_a_waiting_change(
    clock: MockClock, keys: dict[str, Any]
) -> None:
    """The redriven change returns to the dead letters, and neither replaces nor joins the other."""
    async with mirroring(**keys) as mirror:
        old = await mirror.write(b"old", is_down=True)
        mirror.gate = trio.Event()
        mirror.fleet.cluster.put("k", b"new")
        assert mirror.fleet.cluster.do("dlq.redrive", "hook.h", old)
        await trio.sleep(0.1)
        mirror.gate.set()
        await mirror.fleet.until_done("h")
        assert mirror.copied == [b"new"]
        assert mirror.letters("error") == [failed_changes.SUPERSEDED_ERROR]
        assert mirror.letters("superseded") == [True]


async def test_a_forced_redrive_does_not_hide_a_waiting_change(clock: MockClock) -> None:
    """The newest change in the key's queue is then not the last one."""
    async with mirroring() as mirror:
        first, second, third = await mirror.write(b"1", b"2", b"3", is_down=True)
        mirror.gate = trio.Event()
        for revision, is_forced in ((third, False), (first, True), (second, False)):
            mirror.fleet.cluster.do("dlq.redrive", "hook.h", [revision], is_forced)
        await trio.sleep(0.1)
        mirror.gate.set()
        await mirror.fleet.until_done("h")
        assert mirror.copied == [b"3", b"1"]


async def test_the_next_owner_knows_that_a_redrive_is_superseded(clock: MockClock) -> None:
    """The newer change is checkpointed after the redrive, by a node that then stops."""
    async with mirroring() as mirror:
        fleet = mirror.fleet
        old = await mirror.write(b"old", is_down=True)
        mirror.gate = trio.Event()
        fleet.cluster.put("k", b"new")
        await until(lambda: fleet.running)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fleet.nodes["a"].stop)
            await trio.sleep(0.1)
            assert fleet.cluster.do("dlq.redrive", "hook.h", old)
            mirror.gate.set()
        await fleet.start("b")
        await fleet.until_done("h")
        assert (mirror.copied, mirror.letters("superseded")) == ([b"new"], [True])
