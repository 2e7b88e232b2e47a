"""docs/reference/limits.md lists every fixed limit of the cluster, the log and hooks, with its
value."""

from __future__ import annotations

import re
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

import pytest

from cluster import limits as cluster_limits
from hooks import limits as hooks_limits
from pubsub import limits as pubsub_limits

PAGE = Path(__file__).parents[2] / "docs/reference/limits.md"
UNITS = {"KiB": 1024, "MiB": 1024 * 1024, "bytes": 1, "ms": 1, "": 1}
NO_LIMITS = ("KIB", "MIB", "DEFAULT_LIMITS")


def constants(module: ModuleType) -> dict[str, Any]:
    """The limits that a module defines."""
    return {
        name: value
        for name, value in vars(module).items()
        if name.isupper() and name not in NO_LIMITS
    }


def documented() -> dict[str, int]:
    """Every limit of the page, in its smallest unit."""
    rows = re.findall(r"^\| `(\w+)` \| ([\d,]+) ?(\w*) \|", PAGE.read_text(), re.MULTILINE)
    assert len(dict.fromkeys(row[0] for row in rows)) == len(rows), "a limit stands there twice"
    return {name: int(number.replace(",", "")) * UNITS[unit] for name, number, unit in rows}


LIMITS = constants(cluster_limits) | constants(pubsub_limits) | constants(hooks_limits)
BESIDE_THEIR_CODE = (
    "pubsub.durations:DURATION_CHARS_MAX",
    "hooks.schedules.timing:WHEN_CHARS_MAX",
    "hooks.schedules.timing:ZONE_CHARS_MAX",
    "cluster.cli.crontab:FILE_BYTES_MAX",
    "hooks.schedules.crontab:LINE_CHARS_MAX",
    "hooks.schedules.crontab:ENVIRONMENT_CHARS_MAX",
    "hooks.webhooks.templating:TEMPLATE_CHARS_MAX",
    "hooks.webhooks.templating:TEMPLATE_DEPTH_MAX",
    "cluster.gateway.bodies:JSON_DEPTH_MAX",
    "cluster.gateway.bodies:JSON_VALUES_MAX",
    "cluster.vetoes.gate:VETO_EVALUATION_MS_MAX",
    "cluster.vetoes.gate:VETO_DELAYED_MAX",
    "cluster.vetoes.node_rules:RULE_REQUEST_BYTES_MAX",
    "hooks.conditions.evaluator:EVALUATION_CPU_S_MAX",
    "hooks.conditions.worker_main:WORKER_MEMORY_BYTES_MAX",
    "hooks.conditions.schema:PATTERN_BYTES_MAX",
)
LIMITS |= {name.partition(":")[2]: resolve_name(name) for name in BESIDE_THEIR_CODE}


@pytest.mark.parametrize("name", LIMITS)
def test_a_limit_is_documented_with_its_value(name: str) -> None:
    """Name and number, so that a change of one without the other is noticed."""
    assert documented().get(name) == LIMITS[name]


def test_the_page_has_no_limit_that_is_gone() -> None:
    """What nobody checks any more must not be promised."""
    assert set(documented()) <= set(LIMITS)
