"""Open and refuse client connections: exchange greetings, and authenticate the client."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import trio

from cluster import protocol
from cluster.access import secrets
from cluster.callback_result import answer_of
from cluster.errors import Malformed, NoLeader
from cluster.net.network import Session
from cluster.protocol import ProtocolViolation, Reader
from cluster.server.admission import Credentials, Rights

if TYPE_CHECKING:
    from cluster.server.server import Server

# A peer that is dismissed may send this long, and is closed when it says nothing for so long.
DISMISS_S: Final = 1.0
DISMISS_QUIET_S: Final = 0.05


async def greet(server: Server, session: Session, reader: Reader) -> tuple[Credentials, Rights]:
    """Exchange greetings. Raises a TremulaError that says why the client is not served."""
    greetings: list[Any] = []
    with trio.move_on_after(server.limits.greeting_s):
        while not greetings and (chunk := await session.receive()):
            try:
                reader.feed(chunk)
                greetings = reader.take(1)
            except ProtocolViolation as violation:
                server.count("stranger_bytes")
                raise violation.error from None
    if not greetings:
        server.count("stranger_silent")
        raise Malformed("no greeting")
    try:
        version = protocol.choose_version(greetings[0])
    except ProtocolViolation as violation:
        server.count("stranger_greeting")
        raise violation.error from None
    shown = Credentials.of(session.peer.name, protocol.facts_of(greetings[0]))
    rights = server.admission.rights(shown) or await _authenticate_again(server, shown)
    if rights is None:
        server.count("stranger_certificate" if shown.token is None else "stranger_token")
        raise server.admission.refusal(shown)
    session.send_nowait(protocol.server_greeting(version, server.facts()))
    return shown, rights


async def _authenticate_again(server: Server, shown: Credentials) -> Rights | None:
    """Catch up before refusing a client: this node may not have heard of its token yet."""
    if shown.token is None:
        may_be_new = shown.certificate is not None and not shown.for_others
    else:
        may_be_new = secrets.take_apart(shown.token) is not None
    if not may_be_new:
        return None
    error: object = NoLeader()
    with trio.move_on_after(server.limits.greeting_s):
        error = await answer_of(server.node.read_index)
    rights = server.admission.rights(shown)
    if rights is None and error is not None:
        raise NoLeader
    return rights


async def dismiss(session: Session, last_words: bytes) -> None:
    """Say why, and close once the peer is quiet: closing with its bytes unread would reset the
    connection, and the reset can overtake the reason."""
    session.send_nowait(last_words)
    with trio.move_on_after(DISMISS_S):
        chunk = b"."
        while chunk:
            chunk = b""
            with trio.move_on_after(DISMISS_QUIET_S):
                chunk = await session.receive()
