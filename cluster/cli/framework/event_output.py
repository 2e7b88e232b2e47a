"""Print events as they arrive: one line of text each, or a CloudEvent with `--json`."""

from collections.abc import AsyncIterable

from cluster.cli.console.output import Brief, Output, cell
from cluster.cli.console.times import show_time
from cluster.cli.framework.session import Cli
from cluster.core.system.terminal import escape_line
from hooks.capture import FULL
from tremula.client import TrioClient
from tremula.events.event import Event
from tremula.events.publisher import cloud_event, payload
from tremula.values.units import as_duration

VALUE_CHARACTERS_MAX = 120  # per field; --json prints the whole value
# Fields that the line already shows, or that are of little use to a reader.
_ALREADY_SHOWN = frozenset(("key", "value_encoding", "payload_encoding"))


async def cluster_id_of(cli: Cli, client: TrioClient) -> str:
    """Return the cluster ID, which is part of every event ID. This needs no grant."""
    await client.request("ping", timeout=as_duration(int(cli.timeout_s * 1000)))
    # The greeting has no ID if the cluster was still forming.
    return client.cluster_id or str((await client.status())["cluster_id"])


def show_event(out: Output, event: Event, cluster_id: str) -> None:
    """Print one event."""
    if out.as_json:
        out.json_line(cloud_event(event, cluster_id))
    else:
        out.line(event_line(event))


def event_line(event: Event) -> str:
    """Format the revision, local time, topic, key and fields of an event."""
    details = dict(payload(event))
    for name in ("value", "payload"):
        if details.get(f"{name}_encoding") == "base64":
            details[name] = f"({details[f'{name}_size_bytes']} bytes)"
    if details.get("value_capture") == FULL:
        del details["value_capture"]  # the usual case
    shown = " ".join(
        f"{name}={cell(Brief(cell(value), VALUE_CHARACTERS_MAX))}"
        for name, value in details.items()
        if name not in _ALREADY_SHOWN and value not in (None, {}, [])
    )
    key = f"  {cell(event.key)}" if event.key is not None else ""
    by = f"  by {event.actor}" if event.actor and event.actor != "anonymous" else ""
    line = f"{event.revision:>8}  {show_time(event.wall_ms)}  {event.topic}{key}  {shown}{by}"
    return escape_line(line)


async def show_events(
    out: Output, events: AsyncIterable[Event], cluster_id: str, count: int | None = None
) -> None:
    """Print events as they arrive, up to `count`."""
    seen = 0
    async for event in events:
        show_event(out, event, cluster_id)
        seen += 1
        if seen == count:
            return
