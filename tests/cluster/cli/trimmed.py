"""Wait for a retention rule on a real node."""

from typing import Any

from tests.harness.waiting import until_sync
from tremula.client.blocking import open_client


def wait_until_trimmed(endpoint: str, pattern: str, revision: int) -> dict[str, Any]:
    """Return the rule once it has removed its events up to `revision`."""
    with open_client(endpoint) as client:

        def trimmed_rule() -> dict[str, Any] | None:
            rules = client.request("retention.list")
            rule = next(rule for rule in rules if rule["pattern"] == pattern)
            return dict(rule) if rule["trimmed_to"] >= revision else None

        return until_sync(trimmed_rule)
