"""Validate time zone names, and find the local time zone."""

import os
from collections.abc import Mapping

import typer

from hooks.schedules.timing import parse, suggest_zone

UTC_NAMES = ("Etc/UTC", "UCT", "Universal", "Zulu")


def check_zone(name: str) -> str:
    """Return the name if the time zone exists, or else raise a usage error."""
    try:
        parse({"cron": "@daily", "zone": name})
    except ValueError:
        suggestion = suggest_zone(name)
        hint = f'; did you mean "{suggestion}"?' if suggestion else ""
        raise typer.BadParameter(f'--zone: unknown time zone "{name}"{hint}') from None
    return name


def local_zone(environment: Mapping[str, str]) -> str:
    """Return the local time zone, which is the one that cron uses."""
    if name := environment.get("TZ", "").removeprefix(":"):
        return name
    _, found, name = os.path.realpath("/etc/localtime").partition("/zoneinfo/")
    if not found:
        raise typer.BadParameter("cannot detect the local time zone; specify --zone")
    return "UTC" if name in UTC_NAMES else name
