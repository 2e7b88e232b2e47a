"""Check that the reference lists every fixed limit with its value."""

import re
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

import pytest

from hooks import limits as hooks_limits
from tests.harness.paths import ROOT
from tremula.limits import events as pubsub_limits
from tremula.limits import keys as cluster_limits
from tremula.limits import output as output_limits
from tremula.limits import workflows as workflow_limits

PAGES = [ROOT / "docs/reference/limits.md", ROOT / "docs/reference/internal-constants.md"]
UNITS = {"KiB": 1024, "MiB": 1024 * 1024, "bytes": 1, "": 1}
UNITS |= {"ms": 1, "s": 1000, "min": 60_000, "h": 3_600_000, "d": 86_400_000}
NOT_LIMITS = ("KIB", "MIB", "DEFAULT_LIMITS")


def constants(module: ModuleType) -> dict[str, Any]:
    """Return the limits that a module defines."""
    return {
        name: value
        for name, value in vars(module).items()
        if name.isupper() and name not in NOT_LIMITS
    }


def documented() -> dict[str, int]:
    """Return every limit on the pages, in its smallest unit."""
    text = "".join(page.read_text() for page in PAGES)
    rows = re.findall(r"^\| `(\w+)` \| ([\d,]+) ?(\w*) \|", text, re.MULTILINE)
    assert len(dict.fromkeys(row[0] for row in rows)) == len(rows), "a limit is listed twice"
    return {name: int(number.replace(",", "")) * UNITS[unit] for name, number, unit in rows}


LIMITS = constants(cluster_limits) | constants(pubsub_limits) | constants(hooks_limits)
LIMITS |= constants(workflow_limits) | constants(output_limits)
DEFINED_ELSEWHERE = (
    "tremula.values.units:DURATION_CHARS_MAX",
    "hooks.schedules.timing:WHEN_CHARS_MAX",
    "hooks.schedules.timing:ZONE_CHARS_MAX",
    "tremula.client.api.records.optimistic:CONFLICT_ATTEMPTS",
    "tremula.client.api.records.backfill:BACKFILL_VIOLATIONS_MAX",
    "cluster.core.server.request_tasks:REQUEST_THREADS_MAX",
    "cluster.core.server.request_tasks:PRINCIPAL_THREADS_MAX",
    "cluster.core.server.request_tasks:CONNECTION_THREADS_MAX",
    "cluster.gateway.backend.nodes:NODE_QUERIES_MAX",
    "cluster.gateway.backend.callers:CALLER_NODE_QUERIES_MAX",
    "cluster.features.backup.service:BACKUP_DOWNLOADS_MAX",
    "cluster.features.backup.archive:MANIFEST_BYTES_MAX",
    "cluster.features.backup.archive:PASSPHRASE_BYTES_MAX",
    "cluster.cli.schedules.crontab:FILE_BYTES_MAX",
    "hooks.crontabs.crontab:LINE_CHARS_MAX",
    "hooks.crontabs.crontab:ENVIRONMENT_CHARS_MAX",
    "hooks.webhooks.templating:TEMPLATE_CHARS_MAX",
    "hooks.webhooks.templating:TEMPLATE_DEPTH_MAX",
    "cluster.core.machine.access.secrets:TICKET_MS_DEFAULT",
    "cluster.core.machine.access.secrets:TICKET_MS_MAX",
    "cluster.core.machine.access.tickets:TICKETS_MAX",
    "cluster.core.machine.access.tickets:TICKETS_PURGED_MAX",
    "cluster.core.access.jwt_keys:JWKS_BYTES_MAX",
    "cluster.features.support.report:SUPPORT_HANDLERS_MAX",
    "cluster.features.support.report:SUPPORT_METRICS_BYTES_MAX",
    "cluster.features.etcd.watches:ETCD_WATCHES_MAX",
    "cluster.gateway.etcd.watch_backlog:WATCH_BACKLOG_BYTES_MAX",
    "cluster.features.etcd.watches:ETCD_NODE_WATCHES_MAX",
    "cluster.gateway.protocol.bodies:JSON_DEPTH_MAX",
    "cluster.gateway.protocol.bodies:JSON_VALUES_MAX",
    "cluster.features.vetoes.gate:VETO_EVALUATION_MS_MAX",
    "cluster.features.vetoes.gate:VETO_DELAYED_MAX",
    "cluster.features.vetoes.admin:RULE_REQUEST_BYTES_MAX",
    "hooks.conditions.evaluator:EVALUATION_CPU_S_MAX",
    "hooks.conditions.worker_main:WORKER_MEMORY_BYTES_MAX",
    "hooks.conditions.schema:PATTERN_BYTES_MAX",
)
LIMITS |= {name.partition(":")[2]: resolve_name(name) for name in DEFINED_ELSEWHERE}


@pytest.mark.parametrize("name", LIMITS)
def test_a_limit_is_documented_with_its_value(name: str) -> None:
    """Changing a limit requires updating the page."""
    assert documented().get(name) == LIMITS[name]


def test_the_page_lists_no_removed_limit() -> None:
    """Every documented limit exists in the code."""
    assert set(documented()) <= set(LIMITS)
