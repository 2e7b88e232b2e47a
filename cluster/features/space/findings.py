"""The check of `cluster doctor` for a log that grows without limit."""

from functools import partial
from typing import Final

from cluster.core.server.node import ServedNode
from cluster.core.server.reads import read_in_thread
from cluster.core.system.findings import Finding, QuotingDetail, not_checked
from cluster.features.space.breakdown import TopicBreakdown, event_sizes
from cluster.features.space.scans import SLICE_ROWS, event_page, in_slices
from pubsub import retention_rules
from tremula.errors import Overloaded
from tremula.values.units import format_size

UNRETAINED_EVENTS_MIN: Final = 1_000
UNRETAINED_BYTES_MIN: Final = 1 << 20
"""`doctor` warns from this many events, or bytes of them, that no retention rule matches."""


async def retention_findings(node: ServedNode) -> list[Finding]:
    """Warn of events that no rule will ever remove.

    It reads a page from each end of the log. The newest events show what grows now, and the oldest
    what has accumulated while rules removed the rest.
    """
    rules = retention_rules.load(node.machine.connection)
    if any(rule.is_cap or rule.pattern == ">" for rule in rules):
        return [Finding("retention", "ok", "a rule or the cap applies to every event")]
    batches: dict[int, bytes] = {}
    try:
        for order in ("ASC", "DESC"):
            batches |= await read_in_thread(
                node, partial(event_page, 0, node.machine.revision, order)
            )
    except Overloaded as error:
        return [not_checked("retention", error)]
    found = TopicBreakdown(">")
    async for part in in_slices(event_sizes(batches.values()), SLICE_ROWS // (len(rules) + 1) + 1):
        for topic, size in part:
            if not any(rule.matches(topic) for rule in rules):
                found.add(topic, size)
    if found.count < UNRETAINED_EVENTS_MIN and found.bytes < UNRETAINED_BYTES_MIN:
        return []
    text = (
        f"the log grows without limit: no retention rule matches {found.count} or more of its "
        f"events ({format_size(found.bytes)})"
    )
    names = ", ".join(row["name"] for row in found.result(3)["largest"])
    remedy = "cluster retention set PATTERN --max-age 7d, or cluster retention cap --max-bytes SIZE"
    return [Finding("retention", "warning", QuotingDetail.of(text, names), remedy)]
