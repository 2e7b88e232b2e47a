"""The runbook that explains each check of `cluster doctor`.

The command and the gateway add it to a finding, because clients reject a node's finding
with an additional field.
"""

from dataclasses import asdict
from typing import Final

from cluster.core.system.findings import Finding

INDEX: Final = "docs/guides/troubleshooting.md"
"""For a check of a newer node, which this release does not know."""

_CHECKS: Final = {
    "access-warnings": "access jwt tokens",
    "back-up": "backup",
    "clock-skew": "clock",
    "consumer-lag": "groups",
    "damaged-state": "damage digest scan",
    "disk-full": "disk retention state",
    "erase-secret": "erasure",
    "failing-handler": "handlers transactions",
    "host-problems": "connections descriptors gateway log packages permissions software",
    "node-down": "cluster leader members node",
    "quorum-lost": "quorum",
    "rehearse-restore": "paused",
    "renew-certificates": "certificate",
    "review-definitions": "schedules settings veto webhooks",
    "slow-node": "fsync lag latency",
    "tracing-fails": "tracing",
    "upgrade": "version",
    "waiting-jobs": "jobs",
}
RUNBOOKS: Final = {
    check: f"docs/runbooks/{page}.md"
    for page, checks in _CHECKS.items()
    for check in checks.split()
}
"""The page in the repository, by the name of the check."""


def find_runbook(finding: Finding) -> str:
    """Return the path of the page that says what to do about a finding."""
    return RUNBOOKS.get(finding.check, INDEX)


def describe_finding(finding: Finding) -> dict[str, str]:
    """Return a finding with its runbook, as JSON fields."""
    return {**asdict(finding), "runbook": find_runbook(finding)}
