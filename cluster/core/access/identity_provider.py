"""Authenticate clients with the JWTs of an identity provider, and explain each refusal.

A client learns only that its token was refused. The reason goes to the log and to `cluster doctor`.
"""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from cluster.core.access.jwt_keys import KeyFile, RemoteKeys
from cluster.core.access.jwt_tokens import (
    JwtCaller,
    JwtRefused,
    Reason,
    UnknownKey,
    UnverifiedToken,
    quote,
)
from cluster.core.metrics.counters import RateLimitedCounters
from cluster.core.system.findings import Finding, Level, format_seconds
from cluster.core.system.logs import NodeLog
from tremula.errors import Unreachable

if TYPE_CHECKING:
    from cluster.core.config.models import JwtSection

REPORTED_S: Final = 3_600.0
"""How long `cluster doctor` shows a refusal."""
DOCTOR_WAIT_S: Final = 1.0
"""How long `cluster doctor` waits for another attempt to fetch the keys."""


class _LastRefusal(NamedTuple):
    detail: str
    at: float


class IdentityProvider:
    """The provider of the `[jwt]` section."""

    def __init__(self, config: JwtSection, log: NodeLog) -> None:
        self._config = config
        self._log = log
        self._keys = KeyFile(config, log) if config.keys else RemoteKeys(config, log)
        self._counters = RateLimitedCounters[Reason]()
        self._last: dict[Reason, _LastRefusal] = {}

    async def run(self) -> None:
        """Keep the keys up to date until cancelled."""
        await self._keys.run()

    async def authenticate(self, text: str, known_roles: Container[str]) -> JwtCaller | None:
        """Return the caller that a token identifies, or None if it is refused.

        Raise Unreachable if its key cannot be fetched, so that the client retries or fails over.
        """
        try:
            token = UnverifiedToken(text, self._config)
            caller = await self._verify(token)
        except JwtRefused as refusal:
            self._report(refusal.reason, str(refusal))
            if isinstance(refusal, UnknownKey) and self._keys.problem:
                raise Unreachable(["the identity provider"]) from None
            return None
        if not any(role in known_roles for role in caller.roles):
            detail = f"the token of {quote(caller.name)} gives no role: {token.describe_roles()}"
            self._report(Reason.NO_ROLES, detail)
        return caller

    async def findings(self) -> list[Finding]:
        """Report the state of the keys, and the last refusal for each reason."""
        found, now = [await self._check_keys()], trio.current_time()
        for reason, (detail, at) in self._last.items():
            if reason is not Reason.NO_KEYS and now - at < REPORTED_S:
                level: Level = "ok" if reason is Reason.EXPIRED else "warning"
                text = f"a JWT was refused {format_seconds(now - at)} ago: {detail}"
                found.append(Finding("jwt", level, text, "" if level == "ok" else reason.value))
        return found

    async def _verify(self, token: UnverifiedToken) -> JwtCaller:
        try:
            return token.verify(await self._keys.current())
        except JwtRefused as refusal:
            may_be_rotated = refusal.reason in (Reason.NO_KEYS, Reason.SIGNATURE)
            if not (may_be_rotated and await self._keys.refresh()):
                raise
        return token.verify(await self._keys.current())

    async def _check_keys(self) -> Finding:
        keys = self._keys
        if keys.problem:
            with trio.move_on_after(DOCTOR_WAIT_S):
                await keys.refresh()
        try:
            count = len(await keys.current())
        except JwtRefused as refusal:
            level: Level = "problem" if keys.problem else "warning"
            return Finding("jwt", level, f"all JWTs are refused: {refusal}", Reason.NO_KEYS.value)
        if keys.problem:
            detail = f"using cached keys: {keys.problem}"
            return Finding("jwt", "warning", detail, Reason.NO_KEYS.value)
        return Finding("jwt", "ok", f"signing keys from {keys.source}: {count}")

    def _report(self, reason: Reason, detail: str) -> None:
        """Log each reason at most once a minute, because anyone can send a token."""
        now = trio.current_time()
        self._last[reason] = _LastRefusal(detail, now)
        self._counters.record(reason)
        for each, count in self._counters.due(now):
            assert each is not None, "there are few reasons"
            self._log.warning(
                "refused a JWT", reason=each.name.lower(), detail=self._last[each].detail,
                count=count.times,
            )  # fmt: skip
