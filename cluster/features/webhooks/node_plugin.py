"""Connect webhooks to a node when it starts.

`PLUGIN` registers their permissions and metrics. `_extend_server` lets requests name a webhook
without its id. `_install` adds `Abandonment`, which stops retention from waiting for a webhook that
has been disabled for long.
"""

from collections.abc import Iterator
from functools import partial
from heapq import nlargest
from operator import itemgetter
from typing import Any, Final

import apsw
import trio

from cluster.core.metrics.registry import Sampled
from cluster.core.node.metrics.backlogs import Sample
from cluster.core.node.metrics.groups import GROUPS_SHOWN_MAX, OTHERS, WORST_SHOWN_MAX
from cluster.core.node.node import Node
from cluster.core.node.plugin import NodePlugin
from cluster.core.server import Server
from cluster.features.webhooks.abandonment import Abandonment
from cluster.features.webhooks.names import HANDLER_REQUESTS, resolve_name
from cluster.features.webhooks.permissions import RULES
from hooks.conditions.condition import problem
from hooks.configuration.definition import group_name
from hooks.webhooks import state as webhook_state

_METRICS: Final = {
    "tremula_webhook_disabled": Sampled("1 while the webhook is disabled.", ("webhook", "group")),
    "tremula_webhook_failing_seconds": Sampled(
        "How long all attempts have failed; always 0 if `disable_after` is off.",
        ("webhook", "group"),
    ),
}


def _collect(connection: apsw.Connection, wall_ms: int, elapsed_ms: int) -> Iterator[Sample]:
    """Yield the metrics of webhooks, with a bounded number of series.

    The first webhooks by name get a series each. Of the rest, only those that are disabled or have
    failed longest do, and the others share one. A webhook from a configuration file has no row in
    `endpoints`, so it is recognized by its delivery attempts.
    """
    rows: list[Any] = connection.execute(
        "SELECT h.name, NOT enabled, max(0, ?1 - coalesce(since_ms, ?1)) / 1000.0 FROM hooks AS h"
        " LEFT JOIN failing_handlers USING(name) WHERE NOT removed"
        " AND (h.name IN (SELECT id FROM endpoints)"
        " OR EXISTS(SELECT 1 FROM deliveries WHERE handler = h.name)) ORDER BY 1",
        (elapsed_ms,),
    ).fetchall()
    # A row is (name, is disabled, seconds of failure), and `at` is the column of the metric.
    first, rest = rows[:GROUPS_SHOWN_MAX], rows[GROUPS_SHOWN_MAX:]
    for at, metric in enumerate(("tremula_webhook_disabled", "tremula_webhook_failing_seconds"), 1):
        worst = nlargest(WORST_SHOWN_MAX + 1, filter(itemgetter(at), rest), key=itemgetter(at))
        for row in (*first, *worst[:WORST_SHOWN_MAX]):
            yield metric, (row[0], group_name(row[0])), row[at]
        if rest:
            yield metric, (OTHERS, OTHERS), worst[-1][at] if len(worst) > WORST_SHOWN_MAX else 0


async def _compile_filters(node: Node) -> None:
    """Compile the filters of the webhooks that the node keeps loaded, yielding after each.

    The hook service would compile all of them at once, which can take seconds.
    """
    for endpoint in webhook_state.load_resident(node.machine.connection):
        if isinstance(text := endpoint.definition.get("filter"), str):
            problem(text)
            await trio.lowlevel.checkpoint()


def _extend_server(server: Server) -> None:
    for name in HANDLER_REQUESTS:
        server.dispatcher.resolvers.setdefault(name, resolve_name)  # a call has its own


def _install(node: Node) -> None:
    abandonment = Abandonment(node)
    node.timers.pollers.append(abandonment)
    node.checks.append(abandonment.findings)
    node.hooks.before_serving.append(partial(_compile_filters, node))


PLUGIN: Final = NodePlugin(
    access=RULES,
    metrics=_METRICS,
    collect=_collect,
    stored_handlers=webhook_state.ids,
    extend_server=_extend_server,
    install=_install,
)
