"""The nodes behind a gateway, and what only they themselves know: how each is, and what it has in
hand.

For that all are asked, each on a connection of its own. One that does not answer in time is left
out, or named.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

import trio
from starlette.responses import Response

from cluster.client import ClientOptions, Endpoint, open_client
from cluster.client.asyncio import AsyncioClient
from cluster.client.lifetime import Lifetime
from cluster.client.portal import Host, Portal, own_thread
from cluster.config.address import Address, parse_address
from cluster.diagnosis import agreement, handlers, own_findings
from cluster.errors import Rejected, TremulaError
from cluster.findings import Finding
from cluster.gateway.call import Call, answer
from cluster.gateway.trio_guest import NearClient
from cluster.net.network import Dialer, Session, TcpNetwork
from hooks.control.stage import merge

PATIENCE_MS: Final = 2_000
ATTEMPTS_MAX: Final = 100
REFUSALS: Final = ("unauthorized", "forbidden")
"""All nodes would say the same."""

Question = tuple[str, Sequence[Any]]
Answers = dict[str, Any]
"""What a node said, by the name of the question. The last may be the TremulaError that came."""


Names = Mapping[Endpoint, str | None]
"""Where nodes are, and what the certificate of each says, if not the host that is dialled."""


class _Named:
    """Dials, and expects the certificate of the node that should be there."""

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


class Nodes:
    """The nodes of the cluster."""

    def __init__(self, names: Names, tls: ssl.SSLContext | None) -> None:
        """Clients ask the first that answers."""
        self.names = names
        self.learned: Callable[[], object] = lambda: None  # called once there are other ones
        self._tls = tls
        self.host: Host = own_thread  # until the loop runs, whose guests the clients are

    def learn(self, names: Names) -> None:
        """Let clients ask these from now on."""
        if names != self.names:
            self.names = names
            self.learned()

    def client(self, token: str) -> AsyncioClient:
        """A client for whoever has this token."""
        options = ClientOptions(token=token or None, for_others=True)

        def portal() -> Portal:
            names = self.names

            def network(nursery: trio.Nursery) -> Dialer:
                return _Named(TcpNetwork(nursery), names)

            return Portal([*names], tls=self._tls, options=options, network=network, host=self.host)

        lifetime = Lifetime(portal)
        _ = lifetime.portal  # it is started
        return NearClient(lifetime, lambda client: client)

    async def ask(self, call: Call, *questions: Question) -> dict[Endpoint, Answers]:
        """What the members answer; without a cluster that knows them, the nodes that were named."""
        asked: dict[Endpoint, str | None] = {}
        try:
            addresses = (await call.ask("status"))["client_addresses"].items()
            asked.update({parse_address(each): name for name, each in addresses if each})
        except TremulaError as error:
            if error.kind in REFUSALS:
                raise
        token = call.caller.token or None
        options = ClientOptions(timeout_ms=PATIENCE_MS, token=token, for_others=True)
        has_names = any(self.names.values())
        asked = {each: name if has_names else None for each, name in asked.items()} or {
            **self.names
        }
        return await asyncio.to_thread(trio.run, self._ask_all, asked, options, questions)

    async def _ask_all(
        self,
        asked: Names,
        options: ClientOptions,
        questions: Sequence[Question],
    ) -> dict[Endpoint, Answers]:
        found: dict[Endpoint, Answers] = {endpoint: {} for endpoint in asked}
        async with trio.open_nursery() as outer:
            network = _Named(TcpNetwork(outer), asked)
            async with trio.open_nursery() as nursery:
                for endpoint, answers in found.items():
                    nursery.start_soon(
                        self._ask_one, endpoint, network, options, questions, answers
                    )
            outer.cancel_scope.cancel()
        return found

    async def _ask_one(
        self,
        endpoint: Endpoint,
        network: Dialer,
        options: ClientOptions,
        questions: Sequence[Question],
        answers: Answers,
    ) -> None:
        name = questions[0][0]
        try:
            async with open_client(
                [endpoint], tls=self._tls, options=options, network=network
            ) as client:
                for name, arguments in questions:
                    answers[name] = await client.request(name, arguments)
        except TremulaError as error:
            answers[name] = error


async def health(call: Call) -> Response:
    """`GET /health`."""
    answers = await _nodes(call).ask(call, ("status", ()), ("doctor.node", ()))
    rows = [_row(endpoint, each["status"]) for endpoint, each in answers.items()]
    findings = [*agreement(rows)]
    for row, each in zip(rows, answers.values(), strict=True):
        findings += own_findings(row, each.get("doctor.node", []))
    findings += await _handlers(call)
    gateway = {"faults": call.service.faults}
    return answer({"nodes": rows, "findings": list(map(asdict, findings)), "gateway": gateway})


async def history(call: Call) -> Response:
    """`GET /handlers/HANDLER/history`: the newest attempts first."""
    limit = min(call.count("limit") or ATTEMPTS_MAX, ATTEMPTS_MAX)
    name = call.path["handler"]
    reached, asked = await _reached(call, "hooks.history", name, limit)
    attempts = [{**each, "node": told["node"]} for told in reached for each in told["attempts"]]
    attempts.sort(key=lambda attempt: -int(attempt.get("started_ms") or 0))
    facts = {"nodes_asked": asked, "nodes_answered": len(reached)}
    return answer({"handler": name, "attempts": attempts[:limit], **facts})


async def explain(call: Call) -> Response:
    """`GET /events/REVISION/handlers`: as `cluster hook explain` says it."""
    question = {"revision": call.revision()}
    reached, asked = await _reached(call, "hooks.explain", question)
    rows = merge(told["handlers"] for told in reached)
    return answer({"handlers": rows, "nodes_asked": asked, "nodes_answered": len(reached)})


async def _reached(call: Call, name: str, *arguments: Any) -> tuple[list[dict[str, Any]], int]:
    """What those nodes say that answer, and how many were asked. Where none does, its error."""
    told = [each[name] for each in (await _nodes(call).ask(call, (name, arguments))).values()]
    reached = [each for each in told if not isinstance(each, TremulaError)]
    if not reached:
        raise next((each for each in told if isinstance(each, Rejected)), told[0])
    return reached, len(told)


def _nodes(call: Call) -> Nodes:
    nodes: Nodes = call.request.app.state.nodes
    return nodes


def _row(endpoint: Endpoint, status: Any) -> dict[str, Any]:
    facts = {"unreachable": status.message()} if isinstance(status, TremulaError) else status
    return {"endpoint": str(Address(*endpoint)), **facts}


async def _handlers(call: Call) -> list[Finding]:
    try:
        return list(handlers(await call.ask("hooks.list"), await call.ask("hooks.settings")))
    except TremulaError:
        return []  # the findings about the nodes say why
