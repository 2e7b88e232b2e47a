"""Send a request to each node in --endpoints, for results that differ from node to node."""

from collections.abc import Sequence
from typing import Any

import trio

from cluster.cli.framework.session import Cli
from tremula.client import Endpoint
from tremula.errors import Overloaded, TremulaError
from tremula.net.address import Address
from tremula.values.units import as_duration

PROBE_TIMEOUT_S = 2.0  # a node that does not respond in this time is shown as unreachable


async def request_all(
    cli: Cli, request: str, args: Sequence[Any] = (), *, timeout_ms: int | None = None
) -> list[Any]:
    """Send a request to all endpoints at once. Return each response, or its TremulaError.

    `timeout_ms` is for a long request. A node must still respond to a ping promptly.
    """
    found: dict[Endpoint, Any] = {}

    async def query(endpoint: Endpoint) -> None:
        try:
            async with cli.client(
                [endpoint], timeout_s=min(PROBE_TIMEOUT_S, cli.timeout_s)
            ) as client:
                if timeout_ms is not None:
                    await client.request("ping")
                found[endpoint] = await client.request(
                    request, args, timeout=as_duration(timeout_ms)
                )
        except TremulaError as error:
            found[endpoint] = error

    async with trio.open_nursery() as nursery:
        for endpoint in cli.endpoints:
            nursery.start_soon(query, endpoint)
    return [found[endpoint] for endpoint in cli.endpoints]


async def probe_all(cli: Cli) -> list[dict[str, Any]]:
    """Return each node's status, or the error under the key `unreachable`.

    A node that runs but has no room for the request also has the key `overloaded`.
    """
    responses = await request_all(cli, "status")
    return [
        {
            "endpoint": str(Address(*endpoint)),
            **({"unreachable": a.message()} if isinstance(a, TremulaError) else a),
            **({"overloaded": True} if isinstance(a, Overloaded) else {}),
        }
        for endpoint, a in zip(cli.endpoints, responses, strict=True)
    ]
