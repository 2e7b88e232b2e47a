"""Find out whether any of a gateway's nodes responds, or is ready.

A gateway has no credentials of its own, so it can make no request. It only exchanges greetings. A
node that is not ready refuses the flag `needs_ready` with `NoLeader`, before it authenticates.
"""

import ssl
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final

import trio

from tremula import protocol
from tremula.client import Endpoint
from tremula.errors import NoLeader, Overloaded, TremulaError, Unauthorized
from tremula.net.dialer import Dialer
from tremula.net.plaintext import ALERT
from tremula.version import VERSION

PROBE_S: Final = 0.8
"""Kubernetes gives a probe a second."""
HEAD_START_S: Final = 0.1  # of the first node, so that the others are usually not contacted


async def probe_nodes(
    dialer: Dialer, endpoints: Sequence[Endpoint], tls: ssl.SSLContext | None, *, needs_ready: bool
) -> str | None:
    """Return why no node would serve a request, or None if one would."""
    greeting = protocol.client_greeting(
        {"client": f"tremula-python/{VERSION}", "for_others": True, "needs_ready": needs_ready}
    )
    problem: str | None = "no node answers"

    async def probe(endpoint: Endpoint, delay_s: float) -> None:
        nonlocal problem
        await trio.sleep(delay_s)
        try:
            # A node that only lacks a slot still serves the gateway's open connections.
            with suppress(Unauthorized, Overloaded):
                await _greet(dialer, endpoint, tls, greeting)
        except NoLeader:
            if problem is not None:
                problem = "no node is ready: run `cluster doctor`"
        except OSError, TremulaError, protocol.ProtocolViolation:
            pass  # another node may respond
        else:
            problem = None
            nursery.cancel_scope.cancel()

    with trio.move_on_after(PROBE_S):
        async with trio.open_nursery() as nursery:
            for position, endpoint in enumerate(endpoints):
                nursery.start_soon(probe, endpoint, HEAD_START_S if position else 0)
    return problem


async def _greet(
    dialer: Dialer, endpoint: Endpoint, tls: ssl.SSLContext | None, greeting: bytes
) -> None:
    """Exchange greetings on a new connection, and raise the node's refusal."""
    host, port = endpoint
    reader = protocol.greeting_reader()
    with closing(await dialer.connect(host, port, tls)) as session:
        session.send_nowait(greeting)
        while chunk := await session.receive():
            reader.feed(chunk)
            if responses := reader.take(1):
                if responses[0] == ALERT:  # it would pass for a refusal of the credentials
                    break
                protocol.accepted_greeting(responses[0])
                return
    raise ConnectionResetError
