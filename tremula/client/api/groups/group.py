"""One consumer group, as a client sees it: its definition, its state, and its events.

group = client.group("billing")
await group.create("orders.>", mode="competing", start="earliest")
async with group.consume() as deliveries:
    async for delivery in deliveries:
        ...
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Unpack

from tremula.client.api.events.subscription import Start
from tremula.client.api.groups.consumer import Consumer, Consuming
from tremula.client.api.requesting import Requesting, TimeoutOptions, in_ms, raises_malformed
from tremula.errors import TremulaError
from tremula.limits.events import PARTITIONS_DEFAULT
from tremula.protocol import LINEARIZABLE
from tremula.values.units import Duration, backoff_in_ms

COMPETING = "competing"


class Redriven(list[Any]):
    """The dead letters that were redriven, and in `superseded` the revisions of those left."""

    def __init__(self, pairs: Iterable[Any]) -> None:
        super().__init__(pairs)
        self.superseded: list[int] = []


class Group:
    """A handle for a consumer group, which need not exist yet."""

    def __init__(self, requesting: Requesting, name: str) -> None:
        self.name = name  # the group's name
        self._requesting = requesting

    async def create(
        self,
        pattern: str,
        *,
        mode: str = "partitioned",
        start: Start = "latest",
        partitions: int | None = None,
        version: int = 0,
        protected: bool | None = None,
        cooldown: Duration | None = None,
        lease: Duration | None = None,
        max_deliveries: int | None = None,
        backoff: Duration | Iterable[Duration] | None = None,
        max_in_flight: int | None = None,
        ordered: bool | None = None,
        **wait: Unpack[TimeoutOptions],
    ) -> int:
        """Create the group, or confirm its definition. Return the lowest floor.

        A floor is the revision up to which a partition's events are finished.

        In "partitioned" mode, members share the partitions, and each key is delivered in order to
        one member. In "competing" mode, any member leases the next event. The mode and partition
        count cannot change; changing the pattern or other options needs a higher `version`.
        docs/reference/consumers.md describes the options.
        """
        given = {
            "protected": protected, "cooldown_ms": in_ms("cooldown", cooldown),
            "lease_ms": in_ms("lease", lease), "max_deliveries": max_deliveries,
            "backoff_ms": None if backoff is None else raises_malformed(backoff_in_ms)(backoff),
            "max_in_flight": max_in_flight, "ordered": ordered,
        }  # fmt: skip
        options: dict[str, Any] = {n: value for n, value in given.items() if value is not None}
        if mode != "partitioned":
            options["mode"] = mode
        count = partitions or (1 if mode == COMPETING else PARTITIONS_DEFAULT)
        args = [self.name, pattern, count, start, version]
        if options:
            args.append(options)
        return int(await self._requesting.request("group.define", args, **wait))

    async def describe(
        self, *, level: str = LINEARIZABLE, **wait: Unpack[TimeoutOptions]
    ) -> dict[str, Any]:
        """Return the group's state, without dead letters. Raises Rejected("unknown_group")."""
        args = [self.name, level]
        return dict(await self._requesting.request("group.describe", args, **wait))

    async def pause(self, **wait: Unpack[TimeoutOptions]) -> None:
        """Pause delivery. Events in flight can still be acked."""
        await self._requesting.request("group.pause", [self.name], **wait)

    async def resume(self, **wait: Unpack[TimeoutOptions]) -> None:
        """Resume delivery."""
        await self._requesting.request("group.resume", [self.name], **wait)

    async def seek(self, start: Start, **wait: Unpack[TimeoutOptions]) -> int:
        """Move to another log position and return the new floor.

        Deliveries in flight become invalid.
        """
        args = [self.name, start]
        return int(await self._requesting.request("group.seek", args, **wait))

    async def skip(self, revision: int, **wait: Unpack[TimeoutOptions]) -> Any:
        """Complete one event without handling it."""
        args = [self.name, revision]
        return await self._requesting.request("group.skip", args, **wait)

    async def delete(self, **wait: Unpack[TimeoutOptions]) -> None:
        """Delete the group with all its state. It no longer holds back retention."""
        await self._requesting.request("group.remove", [self.name], **wait)

    async def dead_letters(
        self, after: int = 0, limit: int | None = None, **wait: Unpack[TimeoutOptions]
    ) -> list[dict[str, Any]]:
        """Return one page of the dead letters after a revision."""
        args = [self.name, after, limit]
        return list(await self._requesting.request("dlq.list", args, **wait))

    async def redrive(
        self, revisions: Iterable[int], *, force: bool = False, **wait: Unpack[TimeoutOptions]
    ) -> Any:
        """Deliver dead letters again, to this group only.

        Return a list of `[revision, revision of the new event]`. Unless `force` is true, a key
        change that a newer one has superseded stays a dead letter. The list's attribute
        `superseded` has the revisions of those.
        """
        wanted = list(revisions)
        args = [self.name, wanted, True] if force else [self.name, wanted]
        redriven = Redriven(await self._requesting.request("dlq.redrive", args, **wait))
        if not force and (left := set(wanted) - {revision for revision, _ in redriven}):
            with suppress(TremulaError):  # the redrive is committed, so this must not fail it
                redriven.superseded = await self._find_superseded(left, **wait)
        return redriven

    async def _find_superseded(self, left: set[int], **wait: Unpack[TimeoutOptions]) -> list[int]:
        found: list[int] = []
        while left and (page := await self.dead_letters(max(min(left) - 1, 0), len(left), **wait)):
            superseded = (each["revision"] for each in page if each.get("superseded"))
            found += [revision for revision in superseded if revision in left]
            left = {revision for revision in left if revision > page[-1]["revision"]}
        return found

    async def purge(self, revisions: Iterable[int], **wait: Unpack[TimeoutOptions]) -> int:
        """Delete dead letters, and return how many were deleted."""
        args = [self.name, list(revisions)]
        return int(await self._requesting.request("group.discard", args, **wait))

    def consume(
        self, member: str | None = None, *, auto_ack: bool = True, **how: Unpack[Consuming]
    ) -> Consumer:
        """Join the group as a consumer.

        `member` names the process. After a restart it takes over from its predecessor, but two
        running consumers with one name receive the same events.
        `prefetch` limits the unacknowledged events.
        """
        return Consumer(self._requesting, self.name, member, auto_ack=auto_ack, **how)
