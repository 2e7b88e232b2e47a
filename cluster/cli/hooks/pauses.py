"""Describe the pause of a handler or a webhook whose circuit breaker is open."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.cli.console.output import Output
from cluster.cli.console.times import show_time


def describe_pause(pause: Mapping[str, Any]) -> str:
    """Return the end, the nodes and the cause of a pause."""
    nodes = ", ".join(pause["nodes"])
    return f"until {show_time(pause['until_ms'])} on {nodes}: {pause['message']}"


def note_pause(out: Output, noun: str, name: str, details: Mapping[str, Any]) -> None:
    """Warn of a pause in the details of a `hook` or a `webhook`, if there is one."""
    if (pause := details.get("pause")) and details["enabled"]:
        remedy = f"to end that now, run `cluster {noun} disable {name}` and then `enable`"
        out.note(f"{name} is paused {describe_pause(pause)}\n  {remedy}", style="yellow")
