"""An application that derives a total, a unique index and an outside mirror from its accounts."""

from collections.abc import Mapping
from dataclasses import dataclass
from random import Random
from types import ModuleType
from typing import Any, Final

import trio

from tremula import AsyncHookContext, Change, Effect, Retry, Snooze, effects, hook

KINDS: Final = ("total", "index", "mirror")
TROUBLES: Final = ("fails", "is refused", "snoozes", "retries", "hangs")
REFUSED: Final = (effects.delete("k", expected_revision=1), effects.put("k", b"", lease=404))
RESET_KEYS_MAX: Final = 3  # in one transaction


@dataclass
class Account:
    """The first version of the class."""

    balance: int
    email: str
    trouble: str | None  # what the hooks do with this value


@dataclass
class PlannedAccount(Account):
    """The next version, which older values do not fit."""

    plan: str


@dataclass(frozen=True)
class Release:
    """What a deploy can change."""

    version: int = 1
    keys: str = "accounts/"
    excluded: str | None = None  # the key that the filter excludes
    partitions: int = 2
    batch_max: int = 1
    renames: int = 0
    has_plans: bool = False

    def name_of(self, kind: str) -> str:
        return f"{kind}{self.renames}"

    def options_of(self, kind: str) -> dict[str, Any]:
        return {
            "name": self.name_of(kind),
            "renamed_from": f"{kind}{self.renames - 1}" if self.renames else None,
            "version": self.version,
            "keys": self.keys,
            "filter": self.excluded and f'data.key != "{self.excluded}"',
            "partitions": self.partitions,
            "batch_max": self.batch_max,
            "timeout": "1s",
        }

    def compute(self, kind: str, stored: Mapping[str, Mapping[str, Any]]) -> object:
        """Compute from the accounts what a hook must have derived."""
        keys = [key for key in stored if key.startswith(self.keys) and key != self.excluded]
        if kind == "index":
            return {f"index/{stored[key]['email']}": key for key in keys}
        balances = {key: stored[key]["balance"] for key in keys}
        return balances if kind == "mirror" else sum(balances.values())


class Application:
    """The functions of the hooks, and what they reach outside the cluster."""

    def __init__(self, random: Random, *, keeps_revisions: bool) -> None:
        """With `keeps_revisions`, the mirror refuses older revisions even after a reset."""
        self.troubles: dict[str | None, str] = {}  # by key; None stands for `on_reset`
        self.mirrored: dict[str, int] = {}
        self.reset_attempts = 0
        self._revisions: dict[str, int] = {}
        self._keeps_revisions = keeps_revisions
        self._random = random
        self._call_s_max = random.choice([0.0, 0.01, 0.1])
        self._reads_total = random.random() < 0.5  # so all keys conflict

    def module(self, release: Release) -> ModuleType:
        """Return the module that the workers of a release load."""
        module = ModuleType(__name__)
        vars(module).update({kind: self._declare(kind, release) for kind in KINDS})
        return module

    def _declare(self, kind: str, release: Release) -> object:
        async def reset(context: AsyncHookContext) -> list[Effect]:
            self.reset_attempts += 1
            refused = await self._suffer(self.troubles.get(None))
            await getattr(self, f"_reset_{kind}")(context)
            return refused

        async def handle(context: AsyncHookContext, changes: Any) -> list[Effect]:
            refused = []
            for change in changes if context.is_batch else [changes]:
                of_value = change.new and change.new.trouble
                refused += await self._suffer(self.troubles.get(change.key, of_value))
                await getattr(self, f"_update_{kind}")(context, change)
            return refused

        one: Any = Change[PlannedAccount] if release.has_plans else Change[Account]
        handle.__annotations__["changes"] = list[one] if release.batch_max > 1 else one
        return hook(on_reset=reset, **release.options_of(kind))(handle)

    async def _suffer(self, trouble: str | None) -> list[Effect]:
        await trio.sleep(self._random.random() * self._call_s_max)
        match trouble:
            case "fails":
                raise ConnectionError
            case "snoozes":
                raise Snooze("700ms")
            case "retries":
                raise Retry("700ms")
            case "hangs":
                await trio.sleep_forever()
        return [self._random.choice(REFUSED)] if trouble else []

    async def _update_total(self, context: AsyncHookContext, change: Change[Account]) -> None:
        new, old = (each.balance if each else 0 for each in (change.new, change.old))
        if self._reads_total:
            context.store.put("total", (await context.store.get("total", int) or 0) + new - old)
        else:
            context.store.increment("total", new - old)

    async def _reset_total(self, context: AsyncHookContext) -> None:
        context.store.put("total", 0)

    async def _update_index(self, context: AsyncHookContext, change: Change[Account]) -> None:
        await context.store.get("contended")
        if change.old is not None:
            context.store.delete(f"index/{change.old.email}")
        if change.new is not None:
            entry = f"index/{change.new.email}"
            if await context.store.get(entry, str) not in (None, change.key):
                raise ValueError(f"{entry} is taken")
            context.store.put(entry, change.key)

    async def _reset_index(self, context: AsyncHookContext) -> None:
        await context.store.get("contended")
        entries = await context.store.range(prefix="index/", limit=RESET_KEYS_MAX)
        for entry in entries:
            context.store.delete(entry)
        if len(entries) == RESET_KEYS_MAX:
            context.continue_reset()

    async def _update_mirror(self, context: AsyncHookContext, change: Change[Account]) -> None:
        if change.revision < self._revisions.get(change.key, 0):
            return
        self._revisions[change.key] = change.revision
        self.mirrored.pop(change.key, None)
        if change.new is not None:
            self.mirrored[change.key] = change.new.balance

    async def _reset_mirror(self, context: AsyncHookContext) -> None:
        self.mirrored.clear()
        if not self._keeps_revisions:
            self._revisions.clear()
