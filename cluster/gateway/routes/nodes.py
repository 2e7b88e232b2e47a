"""Routes that need each node's local state.

These routes query every node on its own connection. A node that does not respond in time is omitted
or reported as unreachable.
"""

from collections.abc import Sequence
from typing import Any, Final

from starlette.responses import Response

from cluster.core.system.findings import Finding, not_checked
from cluster.core.system.runbooks import describe_finding
from cluster.features.support.diagnosis import (
    cluster_findings,
    find_lost_quorum,
    handler_findings,
)
from cluster.gateway.backend.nodes import NodeRequest, NodeResults, Nodes
from cluster.gateway.requests.route_call import RouteCall, json_response
from hooks.attempts.activity import merge_activity
from hooks.control.stage import merge
from tremula.client import Endpoint
from tremula.errors import Rejected, TremulaError
from tremula.net.address import Address, parse_address
from tremula.requests import REQUESTS

ATTEMPTS_MAX: Final = 100
REFUSALS: Final = ("unauthorized", "forbidden")
"""Errors that every node would return."""


async def _query_members(call: RouteCall, *requests: NodeRequest) -> dict[Endpoint, NodeResults]:
    """Send requests to all members, or to the configured nodes if the members are unknown."""
    members: dict[Endpoint, str | None] = {}
    try:
        if await _needs_members(call, requests):
            addresses = (await call.send_request("status"))["client_addresses"].items()
            members.update({parse_address(each): name for name, each in addresses if each})
    except TremulaError as error:
        if error.kind in REFUSALS:
            raise
    nodes: Nodes = call.request.app.state.nodes
    return await nodes.query_nodes(call.caller, members, requests)


async def _needs_members(call: RouteCall, requests: Sequence[NodeRequest]) -> bool:
    """Return False for a caller that may query its own handlers, but not list the members."""
    if not all(REQUESTS[name].for_deployer for name, _ in requests):
        return True
    actions = {each.partition(":")[0] for each in (await call.send_request("whoami"))["grants"]}
    return "observe" in actions or "handlers.manage" not in actions


async def health(call: RouteCall) -> Response:
    """`GET /health`."""
    results = await _query_members(call, ("status", ()), ("doctor.node", ()))
    rows = [_row(endpoint, each["status"]) for endpoint, each in results.items()]
    findings = cluster_findings(rows, [each.get("doctor.node", []) for each in results.values()])
    if find_lost_quorum(rows) is None:
        findings += await _handlers(call)
    gateway = {"faults": call.service.faults}
    return json_response(
        {"nodes": rows, "findings": [*map(describe_finding, findings)], "gateway": gateway}
    )


async def history(call: RouteCall) -> Response:
    """`GET /handlers/HANDLER/history`: return the attempts of all nodes, newest first."""
    limit = min(call.count("limit") or ATTEMPTS_MAX, ATTEMPTS_MAX)
    name = call.path["handler"]
    reached, queried = await _query_all(call, "hooks.history", name, limit)
    attempts = [
        {**each, "node": result["node"]} for result in reached for each in result["attempts"]
    ]
    attempts.sort(key=lambda attempt: -int(attempt.get("started_ms") or 0))
    fields = {"nodes_asked": queried, "nodes_answered": len(reached), **merge_activity(reached)}
    return json_response({"handler": name, "attempts": attempts[:limit], **fields})


async def explain(call: RouteCall) -> Response:
    """`GET /events/REVISION/handlers`: return what `cluster hook explain` shows."""
    query = {"revision": call.revision()}
    reached, queried = await _query_all(call, "hooks.explain", query)
    rows = merge(result["handlers"] for result in reached)
    fields = {"handlers": rows, "nodes_asked": queried, "nodes_answered": len(reached)}
    if source := reached[0]["event"].get("source"):
        fields["source"] = source
    return json_response(fields)


async def _query_all(
    call: RouteCall, name: str, *arguments: Any
) -> tuple[list[dict[str, Any]], int]:
    """Return the results of the nodes that respond, and the number of nodes queried.

    Raise an error of a node if none responds.
    """
    results = [each[name] for each in (await _query_members(call, (name, arguments))).values()]
    reached = [each for each in results if not isinstance(each, TremulaError)]
    if not reached:
        raise next((each for each in results if isinstance(each, Rejected)), results[0])
    return reached, len(results)


def _row(endpoint: Endpoint, status: Any) -> dict[str, Any]:
    fields = {"unreachable": status.message()} if isinstance(status, TremulaError) else status
    return {"endpoint": str(Address(*endpoint)), **fields}


async def _handlers(call: RouteCall) -> list[Finding]:
    try:
        settings = await call.send_request("hooks.settings")
        rows = await call.send_request("hooks.list", True)  # `omit_quiet`
        return list(handler_findings(rows, settings))
    except TremulaError as error:
        return [not_checked("handlers", error)]
