"""Call a hook from a run, and return or raise its recorded outcome (docs/adr/0110).

The cluster makes the call and its journal entry together, and ends them together. The exceptions
here are those of `client.call`. Each is also a `StepFailed`, like every recorded failure.
"""

from base64 import b64decode
from collections.abc import Callable
from math import inf
from typing import Any, Final

from tremula.effects import Effect, publish
from tremula.errors import TremulaError
from tremula.events import calls
from tremula.limits.events import REPLY_MS_MAX
from tremula.protocol import CALL
from tremula.runtime.api import exceptions
from tremula.runtime.calls.hook_results import decode_result, target_of
from tremula.runtime.calls.payloads import encode_for_hook
from tremula.values import zoned_json
from tremula.workflows import fingerprints
from tremula.workflows.calls import JournaledCall
from tremula.workflows.entries import FAILED, WAITING, ReplayEntry
from tremula.workflows.journal import Journal
from tremula.workflows.slow_hooks import SlowHooks
from tremula.workflows.types import RunCallOptions, StepFailed

HOLD_S: Final = 0.25  # how long a run stays in memory for an outcome, which saves a replay


class _RecordedFailure(StepFailed):
    """Sets the attributes of its other base class, whose constructor takes other arguments."""

    def __init__(self, step: str, error: str, **attributes: object) -> None:
        vars(self).update(vars(StepFailed(step, error)), **attributes)

    __reduce__ = TremulaError.__reduce__


class Decline(_RecordedFailure, exceptions.Decline):
    """The hook has refused."""


class CallFailed(_RecordedFailure, calls.CallFailed):
    """The hook has failed, or could not be called."""


class CallExpired(_RecordedFailure, calls.CallExpired):
    """The hook had no result in time."""


class HookCall(JournaledCall):
    """A call of `run.call`."""

    has_side_effects = True

    def __init__(
        self,
        journal: Journal,
        name: str,
        hook: Callable[..., Any] | str,
        payload: object,
        timeout_ms: int | None,
        options: RunCallOptions,
        slow_hooks: SlowHooks,
    ) -> None:
        """Raises TypeError or ValueError."""
        known = RunCallOptions.__optional_keys__
        if unknown := options.keys() - known:
            raise TypeError(f'there is no option "{min(unknown)}", only {", ".join(sorted(known))}')
        if timeout_ms is not None and not 0 < timeout_ms <= REPLY_MS_MAX:
            raise ValueError("the timeout must be from 1 ms to 7 days")
        self._hook = hook
        self._slow_hooks = slow_hooks
        topic = options.get("topic")
        self._result_type: Any = Any
        body, content_type = payload, options.get("content_type")
        if not isinstance(hook, str):
            function = hook
            hook, topic, self._result_type = target_of(function, topic)
            if content_type is None:
                body, content_type = encode_for_hook(function, payload)
        key = options.get("key")
        if not isinstance(key, str | None):
            raise TypeError(f"the key must be a string, got {key!r}")
        event = publish(
            "", body, key=key, content_type=content_type, headers=options.get("headers")
        )
        self._effect = Effect(CALL, (topic, *event.arguments[1:], hook, timeout_ms or REPLY_MS_MAX))
        super().__init__(journal, name, "call", fingerprints.of_values([key, payload]))
        self.is_cleanup |= not options.get("cancellable", True)
        self.is_harmless = options.get("harmless", False)
        self.is_abandoned = False  # see gathers.py

    def is_registered(self, entry: ReplayEntry) -> bool:
        return not self.is_abandoned

    async def start(self) -> None:
        units = self.attempt.units([] if self.is_abandoned else [self._effect])
        entry = await self.record("workflow.call", units, self.name)
        if self._hook not in self._slow_hooks:
            self.hold_until = self.attempt.runtime.now() + HOLD_S
        if entry.state != WAITING:
            await self.journal.reload(self.name)

    def on_suspended(self) -> None:
        if self.hold_until > -inf:
            self._slow_hooks.add(self._hook)

    async def result(self, entry: ReplayEntry) -> Any:
        if entry.call is None:
            reason = f'the outcome of "{self.name}" needs the grant topics.call for its topic'
            raise self.attempt.give_up(reason)
        status = entry.call["status"]
        if _is_new_quick_response(entry, status):
            self._slow_hooks.discard(self._hook)
        error = entry.error or ""
        if entry.state == FAILED and status != calls.DECLINED:
            failure = CallExpired if status == calls.EXPIRED else CallFailed
            raise failure(self.name, error, reason=status, detail=error.partition(": ")[2])
        if entry.result is None:
            raise self.attempt.give_up(f'the outcome of "{self.name}" was erased')
        if status == calls.DECLINED:
            reason, details = zoned_json.loads(entry.result)
            raise Decline(self.name, error, reason=reason, details=details)
        if entry.call["is_binary"]:
            return b64decode(zoned_json.loads(entry.result))
        try:
            return decode_result(entry.result.encode(), self._result_type)
        except Exception as mismatch:  # the function must not take it for a failure of the hook
            raise self.attempt.give_up(f'"{self.name}": {mismatch}') from None


def _is_new_quick_response(entry: ReplayEntry, status: str) -> bool:
    """Check whether a hook has responded within HOLD_S, and no earlier attempt has seen that."""
    if entry.position is not None or status not in (calls.RETURNED, calls.DECLINED):
        return False
    return entry.ended_ms is not None and entry.ended_ms - entry.started_ms < HOLD_S * 1000
