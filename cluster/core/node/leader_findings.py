"""The checks of `cluster doctor` that scan the state, which only the leader runs."""

from collections.abc import Callable
from functools import partial

import apsw

from cluster.core.access.author_findings import orphan_findings
from cluster.core.node.clocks import Clocks
from cluster.core.node.group_findings import group_findings
from cluster.core.node.token_findings import expiry_findings
from cluster.core.node.transaction_findings import transaction_findings
from cluster.core.server.node import ServedNode
from cluster.core.server.reads import read_in_thread
from cluster.core.system.findings import Finding, not_checked
from tremula.errors import Overloaded


async def leader_findings(node: ServedNode, clocks: Clocks) -> list[Finding]:
    """On the leader, check the groups, transactions and tokens, each in a thread."""
    if (stamps := clocks.stamps()) is None:  # the machine's clock advances only with writes
        return []
    steady_ms, elapsed_ms = stamps
    wall_ms = node.machine.to_wall_ms(steady_ms)
    checks: dict[str, Callable[[apsw.Connection], list[Finding]]] = {
        "groups": partial(group_findings, node.open_index, steady_ms, wall_ms),
        "transactions": partial(transaction_findings, elapsed_ms),
        "tokens": lambda reader: [*orphan_findings(reader), *expiry_findings(reader, steady_ms)],
    }
    found: list[Finding] = []
    for name, check in checks.items():
        try:
            found += await read_in_thread(node, check)
        except Overloaded as error:
            found.append(not_checked(name, error))
    return found
