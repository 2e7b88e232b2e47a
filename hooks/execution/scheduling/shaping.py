"""Traffic shaping: combine the policies that delay a handler's events on one node.

Only handlers that need one of these policies have shaping. An event is checked when it is the first
of its key and a slot is free:

    level     checks                                   result
    handler   breaker, then its share of rate_limit    none of its events start
    event     debounce, throttle, rate_limit_per_key   it is held, and other keys pass it
    batch     batch_max, batch_wait_ms                 it waits for more events

This module does no I/O. The `Scheduler` acts on these decisions.
"""

from typing import Final

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.execution.events.partition import Item
from hooks.execution.events.states import HandlerHold, KeyState
from hooks.execution.scheduling.breaker import Breaker, BreakerState
from hooks.execution.scheduling.coalescing import Throttle, debounced_until_ms
from hooks.execution.scheduling.rates import KeyRate, SharedRate
from hooks.limits import HookLimits
from hooks.replicated import pauses

_NEVER: Final = 1 << 62


class Shaping:
    """The shaping policies of one handler and their state."""

    def __init__(self, definition: HandlerDefinition, limits: HookLimits, partitions: int) -> None:
        self.definition = definition
        self.coalesces = bool(definition.debounce_ms or definition.throttle_ms)
        self.batch_max = definition.batch_max
        is_webhook = definition.type is HandlerType.WEBHOOK  # its receiver may request a pause
        self.breaker = Breaker() if definition.breaker_failures or is_webhook else None
        self.rate: SharedRate | None = None
        if definition.rate_limit is not None:
            self.rate = SharedRate(definition.rate_limit, partitions)
        self.key_rate: KeyRate | None = None
        if definition.rate_limit_per_key is not None:
            self.key_rate = KeyRate(definition.rate_limit_per_key, limits.shaping_keys_max)
        self.throttle: Throttle | None = None
        if definition.throttle_ms:
            self.throttle = Throttle(limits.shaping_keys_max)

    def inherit(self, older: Shaping) -> None:
        """Take over the state from the handler's previous policy. A changed rate starts fresh."""
        if self.breaker is not None and older.breaker is not None:
            self.breaker = older.breaker
        if self.rate is not None and older.rate is not None:
            self.rate = older.rate if older.rate.rate == self.rate.rate else self.rate
        if self.key_rate is not None and older.key_rate is not None:
            same = older.key_rate.rate == self.key_rate.rate
            self.key_rate = older.key_rate if same else self.key_rate
        if self.throttle is not None and older.throttle is not None:
            self.throttle = older.throttle

    def set_owned(self, partitions: int) -> None:
        """Set the number of partitions that this node owns."""
        if self.rate is not None:
            self.rate.set_owned(partitions)

    @property
    def is_tripped(self) -> bool:
        """Whether at least `breaker_failures` attempts in a row have failed."""
        failures_max = self.definition.breaker_failures or _NEVER
        return self.breaker is not None and self.breaker.failures >= failures_max

    def is_probe(self, item: Item) -> bool:
        """Return whether the attempt for `item` probes a tripped breaker. Call it before `end`."""
        return self.breaker is not None and self.is_tripped and item.epoch == self.breaker.epoch

    def handler_hold(self, now_ms: int) -> tuple[HandlerHold, int | None] | None:
        """Return why the whole handler is held and until when (if known), or None if it is not."""
        if self.breaker is not None and not self.breaker.admits(now_ms):
            is_open = self.breaker.state is BreakerState.OPEN
            return HandlerHold.BREAKER, self.breaker.until_ms if is_open else None
        if self.rate is not None and (due_ms := self.rate.due_ms(now_ms)) is not None:
            return HandlerHold.RATE, due_ms
        return None

    def event_hold(self, item: Item, now_ms: int) -> tuple[KeyState, int] | None:
        """Return why an event is held and until when, or None if it may start."""
        definition, until_ms = self.definition, None
        if not item.started and item.attempt == 1:
            if definition.debounce_ms:
                held, until_ms = KeyState.DEBOUNCE, debounced_until_ms(item, definition)
            elif self.throttle is not None:
                held = KeyState.THROTTLE
                until_ms = self.throttle.until_ms(item.key, definition.throttle_ms)
            if until_ms is not None and until_ms > now_ms:
                return held, until_ms
        if self.key_rate is not None:
            until_ms = self.key_rate.due_ms(item.key, now_ms)
            if until_ms is not None:
                return KeyState.KEY_RATE, until_ms
        return None

    def start(self, items: list[Item], now_ms: int) -> None:
        """Record the start of an attempt that passed all checks."""
        if self.rate is not None:
            self.rate.start()
        if self.key_rate is not None:
            for key in dict.fromkeys(item.key for item in items):
                self.key_rate.start(key, now_ms)
        epoch = self.breaker.start() if self.breaker is not None else 0
        for item in items:
            if self.throttle is not None and not item.started:
                self.throttle.start(item.key, now_ms, self.definition.throttle_ms)
            item.started, item.epoch = True, epoch

    def end(
        self, item: Item, failed: bool, now_ms: int, hold_handler_ms: int | None = None
    ) -> bool:
        """Record the outcome of the attempt for `item`. Return True if it opened the breaker.

        The breaker opens after repeated failures, or immediately for `hold_handler_ms` if that is
        given. A `hold_handler_ms` of 0 means the configured `breaker_open_ms`.
        """
        if self.breaker is None or not item.started:
            return False
        has_opened = self.breaker.end(
            item.epoch,
            failed,
            now_ms,
            (self.definition.breaker_failures or _NEVER) if hold_handler_ms is None else 1,
            hold_handler_ms or self.definition.breaker_open_ms,
        )
        if has_opened:
            self.breaker.is_requested = hold_handler_ms is not None
        return has_opened

    def pause(self, now_ms: int) -> tuple[str, int] | None:
        """Return the cause and the end of the breaker's pause, if there is one."""
        breaker = self.breaker
        if breaker is None or breaker.state is not BreakerState.OPEN or breaker.until_ms <= now_ms:
            return None
        return pauses.REQUESTED if breaker.is_requested else pauses.FAILURES, breaker.until_ms

    def precedes_reset(self, item: Item) -> bool:
        """Return whether the attempt for `item` began before the breaker was reset."""
        return self.breaker is not None and item.epoch < self.breaker.reset_epoch

    def cancel(self, item: Item) -> None:
        """Record that the attempt for `item` was stopped, which is not a failure."""
        if self.breaker is not None and item.started:
            self.breaker.cancel(item.epoch)


def shaping(
    definition: HandlerDefinition, limits: HookLimits, partitions: int, older: Shaping | None = None
) -> Shaping | None:
    """Return the shaping for a handler, or None if it needs none."""
    is_needed = (
        definition.debounce_ms
        or definition.throttle_ms
        or definition.batch_max > 1
        or definition.breaker_failures
        or definition.type is HandlerType.WEBHOOK
        or definition.rate_limit is not None
        or definition.rate_limit_per_key is not None
    )
    if not is_needed:
        return None
    result = Shaping(definition, limits, partitions)
    if older is not None:
        result.inherit(older)
    return result
