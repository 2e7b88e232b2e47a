"""Open and refuse client connections: exchange greetings, and authenticate the client.

The client speaks first. `greet` reads its protocol versions, capabilities and credentials, looks up
its rights, and responds with this node's limits and capabilities. A bad greeting or credential is
counted as `stranger_REASON`.
"""

import re
from dataclasses import dataclass
from typing import Any, Final

import trio

from cluster.core.config.server_limits import ServerLimits
from cluster.core.machine.access import secrets
from cluster.core.server.admission import Admission, Credentials, Rights
from cluster.core.server.authorizer import Authorizer
from cluster.core.server.caller import Caller
from cluster.core.server.counters import Counters
from cluster.core.server.faults import ContainFault
from cluster.core.server.node import ServedNode
from tremula import protocol
from tremula.errors import Malformed, NoLeader, OtherDefinite, TremulaError, Unauthorized
from tremula.net.dialer import Session
from tremula.protocol import RESPONSE_BYTES_MAX, SERIES_NAMES, ProtocolViolation, Reader
from tremula.runtime.tasks.callback_result import await_callback
from tremula.version import OLDEST_PEER, VERSION

LINGER_S: Final = 1.0  # how long a refused client may keep sending
LINGER_QUIET_S: Final = 0.05  # its connection is closed after this much silence


@dataclass(eq=False, repr=False)
class Handshake:
    """Greets new clients."""

    node: ServedNode
    admission: Admission
    limits: ServerLimits
    counters: Counters
    contain: ContainFault

    async def greet(self, caller: Caller, reader: Reader) -> Authorizer:
        """Exchange greetings, or raise a TremulaError that says why the client is refused."""
        session = caller.session
        greeting = await self._receive_greeting(session, reader)
        try:
            version = protocol.choose_version(greeting)
        except ProtocolViolation as violation:
            self.counters.add("stranger_greeting")
            raise violation.error from None
        details = protocol.client_details(greeting)
        if release := _outdated_release(details.get("client")):
            self.counters.add("stranger_greeting")
            raise _refuse_release(release, is_gateway=bool(details.get("for_others")))
        # Before the authentication, because a gateway's probe has no credentials.
        if details.get("needs_ready") and self.node.readiness_problem():
            raise NoLeader
        credentials = Credentials.of(session.peer.subject, details)
        caller.reads_leases = bool(details.get("reads_leases"))
        # A proxy passes on the requests of clients that may not split them.
        caller.splits_outcomes = bool(details.get("splits_outcomes")) and not credentials.for_others
        credentials = await self.admission.verify(credentials)
        rights = self.admission.rights(credentials) or await self._authenticate_again(credentials)
        if rights is None:
            self.counters.add(
                "stranger_certificate" if credentials.token is None else "stranger_token"
            )
            raise self.admission.refusal(credentials)
        caller.expire_at(rights.until_s, self.node.wall_ms())
        if rights.ticket is not None and details.get("shares_tickets"):
            credentials = credentials._replace(token=None, shares_tickets=True)
            rights = self.admission.rights(credentials)
            assert rights is not None, "its certificate was accepted just now"
        authorizer = Authorizer(self.node, self.admission, self.contain, credentials, rights)
        session.send_nowait(protocol.server_greeting(version, self._greeting_fields()))
        if details.get("leaves_slow_nodes"):
            caller.slow_notice_at = trio.current_time()
        return authorizer

    async def refuse(self, session: Session, reason: TremulaError) -> None:
        """Respond to a client's greeting with an error, without authenticating it."""
        self.counters.add_limit_hit(reason)
        with trio.move_on_after(LINGER_S):
            await session.receive()
        await send_and_linger(session, protocol.server_refusal(reason))

    async def _receive_greeting(self, session: Session, reader: Reader) -> Any:
        greetings: list[Any] = []
        with trio.move_on_after(self.limits.greeting_s):
            while not greetings and (chunk := await session.receive()):
                try:
                    reader.feed(chunk)
                    greetings = reader.take(1)
                except ProtocolViolation as violation:
                    self.counters.add("stranger_bytes")
                    raise violation.error from None
        if not greetings:
            self.counters.add("stranger_silent")
            raise Malformed("no greeting")
        return greetings[0]

    async def _authenticate_again(self, credentials: Credentials) -> Rights | None:
        """Catch up before refusing a client: this node may not have applied its token yet."""
        if self.admission.is_revoked(credentials):
            return None
        if credentials.token is None:
            may_be_new = credentials.certificate is not None and not credentials.for_others
        else:
            may_be_new = any(
                secrets.parse_token(credentials.token, each) for each in secrets.PREFIXES
            )
        if not may_be_new:
            return None
        error: object = NoLeader()
        with trio.move_on_after(self.limits.greeting_s):
            error = await await_callback(self.node.read_index)
        rights = self.admission.rights(credentials)
        if rights is None and error is not None:
            raise NoLeader
        return rights

    def _greeting_fields(self) -> dict[str, object]:
        ancestors = self.node.machine.cluster_id.ancestors
        return {
            "node": self.node.name,
            "cluster_id": self.node.cluster_id,
            "leader": self.node.leader,
            "request_bytes_max": self.limits.request_bytes_max,
            "pipelined_requests_max": self.limits.pipelined_requests_max,
            "response_bytes_max": RESPONSE_BYTES_MAX,
            "series": SERIES_NAMES,
            "watches_prefixes": True,
            "watches_queues": True,
            "selects_keys": True,
            "checks_starts": True,
            "shares_tickets": True,
            "packs_events": True,
            "accepts_source": True,
            "accepts_runs_on": True,
            "resumes_workers": True,
            "serves_workers_reads": True,
            "request_values_max": self.limits.request_values_max,
            "traces_outcomes": True,
            **({"ancestors": ancestors} if ancestors else {}),
        }


async def send_and_linger(session: Session, message: bytes) -> None:
    """Send a last message and wait until the peer is quiet. Closing with unread bytes would reset
    the connection, and the reset can overtake the message."""
    session.send_nowait(message)
    with trio.move_on_after(LINGER_S):
        chunk = b"."
        while chunk:
            chunk = b""
            with trio.move_on_after(LINGER_QUIET_S):
                chunk = await session.receive()


def _outdated_release(client: object) -> str | None:
    """Return the release that the `client` of a greeting names, if it is ours and too old."""
    pattern = r"tremula-python/(\d{1,3}\.\d{1,3})\b"
    found = re.match(pattern, client) if isinstance(client, str) else None
    return found[1] if found and _numbers(found[1]) < _numbers(OLDEST_PEER) else None


def _refuse_release(release: str, *, is_gateway: bool) -> TremulaError:
    """Return the error with which an outdated program shows the message best.

    Every release reports `Unauthorized` at once, instead of trying again. But a gateway would blame
    its caller's token, and stay ready.
    """
    detail = (
        f"this program uses Tremula {release}, and nodes of release {VERSION} need {OLDEST_PEER} "
        "or later: upgrade its package tremula or tremula-client"
    )
    return OtherDefinite("outdated_release", detail) if is_gateway else Unauthorized(detail)


def _numbers(release: str) -> list[int]:
    return [int(each) for each in release.split(".")]
