"""`--force`, without which a command drops no waiting events and repeats no handled ones."""

from contextlib import aclosing
from typing import Annotated, Any, Final

import typer

from cluster.cli.console.outcome import Failure
from cluster.core.system.terminal import count_of
from hooks.configuration.definition import GROUP_PREFIX
from tremula.client import TrioClient
from tremula.client.api.events.event_store import EventFilter
from tremula.errors import Forbidden
from tremula.events.topics import split_patterns

Force = Annotated[
    bool, typer.Option("--force", help="Do it even if events are dropped or handled twice.")
]
_COUNTED_MAX: Final = 10_000  # events; a refusal needs no exact number beyond that


def _refusal(text: str) -> Failure:
    return Failure(text, hint="Add --force if that is intended.", error_code="needs_force")


def _check_dropped(name: str, waiting: int) -> None:
    if waiting:
        raise _refusal(f"this would drop {count_of(waiting, 'event')} that {name} has not handled")


async def check_move(client: TrioClient, group: str, start: int | str | list[object]) -> None:
    """Refuse to move a group past waiting events, or a handler back over those it has handled."""
    try:
        found = await client.group(group).describe()
        if start == "latest":
            _check_dropped(group, found["lag"])
            return
        floor = min(each["floor"] for each in found["partitions"])
        before, since = _split_at(start)
        if found["lag"] and before is not None:
            skipped = await _count(client, found["pattern"], {**before, "from_revision": floor + 1})
            _check_dropped(group, min(found["lag"], skipped))
        if group.startswith(GROUP_PREFIX) and floor:
            repeated = await _count(client, found["pattern"], {**since, "to_revision": floor})
            if repeated:
                raise _refusal(f"{group} would go back over {count_of(repeated, 'event')}")
    except Forbidden as error:
        raise _refusal(f"counting the events that this affects needs {error.grant}") from None


def _split_at(start: int | str | list[Any]) -> tuple[EventFilter | None, EventFilter]:
    """Return filters for the events before a position, if there can be any, and for the rest."""
    match start:
        case int():
            return {"to_revision": start - 1} if start > 1 else None, {"from_revision": start}
        case [_, wall_ms]:
            return {"to_ms": wall_ms - 1}, {"from_ms": wall_ms}
    return None, {}


async def _count(client: TrioClient, patterns: str, wanted: EventFilter) -> int:
    count = 0
    for pattern in split_patterns(patterns):
        wanted["pattern"] = pattern
        async with aclosing(client.every_event(**wanted)) as pages:
            async for page in pages:
                count += len(page.events)
                if count >= _COUNTED_MAX:
                    return count
    return count
