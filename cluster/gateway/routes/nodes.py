"""The nodes behind a gateway, and the routes that need each node's local state.

These routes query every node on its own connection. A node that does not respond in time is omitted
or reported as unreachable.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import trio
from starlette.responses import Response

from cluster.core.net.network import TcpNetwork
from cluster.core.system.findings import Finding, not_checked
from cluster.core.system.runbooks import describe_finding
from cluster.features.support.diagnosis import (
    cluster_findings,
    find_lost_quorum,
    handler_findings,
    handler_list_arguments,
)
from cluster.gateway.backend.trio_guest import SameThreadClient, receive_on_loop
from cluster.gateway.requests.route_call import RouteCall, json_response
from hooks.attempts.activity import merge_activity
from hooks.control.stage import merge
from tremula.client import ClientOptions, Endpoint, open_trio_client
from tremula.client.asyncio import AsyncioClient
from tremula.client.facades.lifetime import Lifetime
from tremula.client.facades.portal import Portal, TrioStarter
from tremula.errors import Rejected, TremulaError
from tremula.net.address import Address, parse_address
from tremula.net.dialer import Dialer, Session
from tremula.requests import REQUESTS

NODE_TIMEOUT_MS: Final = 2_000
NODE_QUERIES_MAX: Final = 16  # a gateway's threads for the routes that query every node
ATTEMPTS_MAX: Final = 100
REFUSALS: Final = ("unauthorized", "forbidden")
"""Errors that every node would return."""

NodeRequest = tuple[str, Sequence[Any]]
NodeResults = dict[str, Any]
"""A node's results by request name. The last may be a TremulaError."""


Names = Mapping[Endpoint, str | None]
"""The address of each node, and the name in its certificate if that differs from the host."""


class _NamedDialer:
    """A dialer that expects the certificate of the node at each address."""

    def __init__(self, network: Dialer, names: Names) -> None:
        self._network = network
        self._names = names

    async def connect(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> Session:
        """See `Dialer`."""
        name = server_name or self._names.get((host, port))
        return await self._network.connect(host, port, tls, name)


class _GuestDialer(_NamedDialer):
    """The dialer of clients that live on the gateway's event loop. See `TrioDriver`."""

    receive_all = staticmethod(receive_on_loop)


class Nodes:
    """The nodes of the cluster."""

    def __init__(self, names: Names, tls: ssl.SSLContext | None) -> None:
        """Clients use the first node that responds."""
        self.names = names
        # Called when the list of nodes changes.
        self.on_changed: Callable[[], object] = lambda: None
        self._tls = tls
        # Not the default executor: admitting a new caller needs a thread of that one.
        self._threads = ThreadPoolExecutor(NODE_QUERIES_MAX, "node queries")
        self.host: TrioStarter | None = None  # until the event loop runs and can host the clients

    def update(self, names: Names) -> None:
        """Replace the list of nodes for new clients."""
        if names != self.names:
            self.names = names
            self.on_changed()

    def client(self, token: str, certificate: tuple[str, str] | None = None) -> AsyncioClient:
        """Open a client that uses a caller's token and certificate."""
        options = ClientOptions(
            token=token or None, for_others=True, caller_certificate=certificate
        )

        def portal() -> Portal:
            names = self.names

            def network(nursery: trio.Nursery) -> Dialer:
                dialer = _NamedDialer if self.host is None else _GuestDialer
                return dialer(TcpNetwork(nursery), names)

            return Portal([*names], tls=self._tls, options=options, network=network, host=self.host)

        lifetime = Lifetime(portal)
        _ = lifetime.portal  # start it now
        return SameThreadClient(lifetime, lambda client: client)

    async def query_nodes(
        self, call: RouteCall, *requests: NodeRequest
    ) -> dict[Endpoint, NodeResults]:
        """Send requests to all members, or to the configured nodes if the members are unknown."""
        queried: dict[Endpoint, str | None] = {}
        try:
            if await _needs_members(call, requests):
                addresses = (await call.send_request("status"))["client_addresses"].items()
                queried.update({parse_address(each): name for name, each in addresses if each})
        except TremulaError as error:
            if error.kind in REFUSALS:
                raise
        token = call.caller.token or None
        options = ClientOptions(timeout_ms=NODE_TIMEOUT_MS, token=token, for_others=True)
        has_names = any(self.names.values())
        queried = {each: name if has_names else None for each, name in queried.items()} or {
            **self.names
        }
        query_all = partial(trio.run, self._query_all, queried, options, requests)
        async with call.caller.node_queries:
            return await asyncio.get_running_loop().run_in_executor(self._threads, query_all)

    async def _query_all(
        self,
        queried: Names,
        options: ClientOptions,
        requests: Sequence[NodeRequest],
    ) -> dict[Endpoint, NodeResults]:
        found: dict[Endpoint, NodeResults] = {endpoint: {} for endpoint in queried}

        async def query(endpoint: Endpoint) -> None:
            name = requests[0][0]
            try:
                async with connect([endpoint]) as client:
                    for name, arguments in requests:
                        found[endpoint][name] = await client.request(name, arguments)
            except TremulaError as error:
                found[endpoint][name] = error

        async with trio.open_nursery() as outer:
            network = _NamedDialer(TcpNetwork(outer), queried)
            connect = partial(open_trio_client, tls=self._tls, options=options, network=network)
            async with trio.open_nursery() as nursery:
                for endpoint in queried:
                    nursery.start_soon(query, endpoint)
            outer.cancel_scope.cancel()
        return found


async def _needs_members(call: RouteCall, requests: Sequence[NodeRequest]) -> bool:
    """Return False for a caller that may query its own handlers, but not list the members."""
    if not all(REQUESTS[name].for_deployer for name, _ in requests):
        return True
    actions = {each.partition(":")[0] for each in (await call.send_request("whoami"))["grants"]}
    return "observe" in actions or "handlers.manage" not in actions


async def health(call: RouteCall) -> Response:
    """`GET /health`."""
    results = await _nodes(call).query_nodes(call, ("status", ()), ("doctor.node", ()))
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
    results = [
        each[name] for each in (await _nodes(call).query_nodes(call, (name, arguments))).values()
    ]
    reached = [each for each in results if not isinstance(each, TremulaError)]
    if not reached:
        raise next((each for each in results if isinstance(each, Rejected)), results[0])
    return reached, len(results)


def _nodes(call: RouteCall) -> Nodes:
    nodes: Nodes = call.request.app.state.nodes
    return nodes


def _row(endpoint: Endpoint, status: Any) -> dict[str, Any]:
    fields = {"unreachable": status.message()} if isinstance(status, TremulaError) else status
    return {"endpoint": str(Address(*endpoint)), **fields}


async def _handlers(call: RouteCall) -> list[Finding]:
    try:
        settings = await call.send_request("hooks.settings")
        rows = await call.send_request("hooks.list", *handler_list_arguments(settings))
        return list(handler_findings(rows, settings))
    except TremulaError as error:
        return [not_checked("handlers", error)]
