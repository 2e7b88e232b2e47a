"""Describe the pause of a handler or a webhook whose circuit breaker is open."""

from collections.abc import Mapping
from typing import Any

from cluster.cli.console.output import Output
from cluster.cli.console.times import show_time


def note_pause(out: Output, noun: str, name: str, details: Mapping[str, Any]) -> None:
    """Warn of a pause in the details of a `hook` or a `webhook`, if there is one."""
    if (pause := details.get("pause")) and details["enabled"]:
        until, nodes = show_time(pause["until_ms"]), ", ".join(pause["nodes"])
        summary = f"{name} is paused until {until} on {nodes}: {pause['message']}"
        remedy = f"to end that now, run `cluster {noun} disable {name}` and then `enable`"
        out.note(f"{summary}\n  {remedy}", style="yellow")
