"""The schedules of a cluster, as a client sees them.

    await client.schedules.add("nightly", "30 2 * * *", publish("reports.due", b""))
    slots_ms = await client.schedules.next("nightly")

docs/guides/schedules.md describes the options. Times are in milliseconds since 1970.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Unpack

from cluster.client.requesting import Requesting, Waiting, in_ms
from hooks.effects import Effect

Facts = dict[str, Any]
Rows = list[Facts]
Times = list[int]  # `list` is a method below


class Schedules:
    """What can be asked about schedules, and said to them."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def add(
        self,
        name: str,
        when: str,
        *does: Effect,
        zone: str | None = None,
        jitter: str | None = None,
        jitter_ms: int | None = None,
        excluded: Iterable[str] = (),
        times: int | None = None,
        missed: str | None = None,
        pause_after: int | None = None,
        **wait: Unpack[Waiting],
    ) -> bool:
        """Do all of `does`, effects of `tremula`, at a time or again and again; False: there was
        one of that name, and it is changed. `when` is cron ("0 2 * * *"), an interval ("10m") or a
        time ("2027-01-15T09:00")."""
        timing = {
            "when": when, "zone": zone, "jitter_ms": in_ms("jitter", jitter, jitter_ms),
            "excluded": [*excluded],
        }  # fmt: skip
        options = {"missed": missed, "times": times, "pause_after": pause_after}
        args = [name, timing, [effect.to_wire() for effect in does], options]
        return bool(await self._requesting.request("schedule.add", args, **wait))

    async def list(self, **wait: Unpack[Waiting]) -> Rows:
        """Every schedule, by name, as `info` has it."""
        found: Rows = []
        while page := await self._requesting.request(
            "schedule.list", [found[-1]["name"] if found else ""], **wait
        ):
            found += page
        return found

    async def info(self, name: str, **wait: Unpack[Waiting]) -> Facts:
        """All that is known of one; raises Rejected("unknown_schedule")."""
        return dict(await self._requesting.request("schedule.show", [name], **wait))

    async def next(self, name: str, number: int = 5, **wait: Unpack[Waiting]) -> Times:
        """When it fires next; empty if it is paused or over."""
        return list(await self._requesting.request("schedule.next", [name, number], **wait))

    async def pause(self, name: str, **wait: Unpack[Waiting]) -> bool:
        """Let nothing happen until `resume`; False: it was paused."""
        return bool(await self._requesting.request("schedule.pause", [name], **wait))

    async def resume(self, name: str, **wait: Unpack[Waiting]) -> bool:
        """Go on with the next time from now; False: it was not paused."""
        return bool(await self._requesting.request("schedule.resume", [name], **wait))

    async def run(self, name: str, **wait: Unpack[Waiting]) -> None:
        """Do now what it does; what comes next stays."""
        await self._requesting.request("schedule.run", [name], **wait)

    async def backfill(
        self, name: str, from_ms: int, to_ms: int | None = None, **wait: Unpack[Waiting]
    ) -> int:
        """Do what it would have done from one time up to before another, or up to now; returns how
        often that was."""
        args = [name, from_ms, to_ms]
        return int(await self._requesting.request("schedule.run", args, **wait))

    async def remove(self, name: str, **wait: Unpack[Waiting]) -> None:
        """Remove it."""
        await self._requesting.request("schedule.remove", [name], **wait)
