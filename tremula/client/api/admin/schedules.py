"""The schedules of a cluster, as a client sees them.

    await client.schedules.add("nightly", "30 2 * * *", publish("reports.due", b""))
    slots_ms = await client.schedules.next("nightly")

docs/reference/schedules.md has the rules. Times are in milliseconds since 1970.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any, Unpack

from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms, join_pages
from tremula.effects import Effect
from tremula.errors import Malformed
from tremula.values.units import Duration, format_timedeltas

Details = dict[str, Any]
Rows = list[Details]
Times = list[int]  # `list` is a method below


class Schedules:
    """Manage schedules."""

    def __init__(self, requesting: Requesting) -> None:
        self._requesting = requesting

    async def add(
        self,
        name: str,
        when: Duration,
        *does: Effect,
        zone: str | None = None,
        jitter: Duration | None = None,
        excluded: Iterable[str] = (),
        times: int | None = None,
        missed: str | None = None,
        pause_after: int | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> bool:
        """Create or replace a schedule that applies the effects `does`. Return True if it is new.

        `when` is a cron expression ("0 2 * * *"), an interval ("10m") or one time
        ("2027-01-15T09:00"). An identical definition keeps the next run and the counters, so a
        program can call this at every start.
        """
        if not all(hasattr(effect, "to_wire") for effect in does):
            raise Malformed("does: expected each effect as its own argument, such as submit(...)")
        if excluded and isinstance(excluded, str):
            excluded = [excluded]
        timing = {
            "when": format_timedeltas(when), "zone": zone,
            "jitter_ms": in_ms("jitter", jitter), "excluded": [*excluded],
        }  # fmt: skip
        options = {"missed": missed, "times": times, "pause_after": pause_after}
        args = [name, timing, [effect.to_wire() for effect in does], options]
        return bool(await self._requesting.request("schedule.add", args, **wait))

    async def list(
        self,
        *,
        after: str | None = None,
        limit: int | None = None,
        search: str | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> Rows:
        """Return the schedules in name order, each as `info` returns it.

        `after` and `limit` select a page, and `search` is text in the name.
        """
        request = partial(self._requesting.request, **wait)
        return await join_pages(request, "schedule.list", after, limit, search=search)

    async def info(self, name: str, **wait: Unpack[TimeoutOptions]) -> Details:
        """Return the details of a schedule. Raises Rejected("unknown_schedule")."""
        return dict(await self._requesting.request("schedule.show", [name], **wait))

    async def next(self, name: str, number: int = 5, **wait: Unpack[TimeoutOptions]) -> Times:
        """Return the next run times. There are none if the schedule is paused or finished."""
        return list(await self._requesting.request("schedule.next", [name, number], **wait))

    async def pause(self, name: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Pause a schedule. Return False if it was already paused."""
        return bool(await self._requesting.request("schedule.pause", [name], **wait))

    async def resume(self, name: str, **wait: Unpack[TimeoutOptions]) -> bool:
        """Resume a schedule at its next run time. Return False if it was not paused."""
        return bool(await self._requesting.request("schedule.resume", [name], **wait))

    async def run(self, name: str, **wait: Unpack[TimeoutOptions]) -> None:
        """Run a schedule once now. Its next run time is unchanged."""
        await self._requesting.request("schedule.run", [name], **wait)

    async def backfill(
        self, name: str, from_ms: int, to_ms: int | None = None, **wait: Unpack[TimeoutOptions]
    ) -> int:
        """Run a schedule for each run time from `from_ms` until before `to_ms` or now.

        Return the number of runs.
        """
        args = [name, from_ms, to_ms]
        return int(await self._requesting.request("schedule.run", args, **wait))

    async def remove(self, name: str, **wait: Unpack[TimeoutOptions]) -> None:
        """Delete a schedule."""
        await self._requesting.request("schedule.remove", [name], **wait)
