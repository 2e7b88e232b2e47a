"""Run the `@on_startup` and `@on_shutdown` callbacks of a handler host."""

from functools import partial
from math import inf

import trio

from hooks.limits import HookLimits
from hooks.registry import Function
from tremula.runtime.api.decorators import CALLBACKS
from tremula.runtime.calls.failures import LOOP_ADVICE, failure_of, with_loop_advice
from tremula.runtime.loading.loop_choice import choose_loop
from tremula.runtime.loading.references import References
from tremula.runtime.tasks.callables import is_async, resolve


class Callbacks:
    """Each start-up callback succeeds once. Until then, code that shares a module with it waits."""

    def __init__(self, limits: HookLimits) -> None:
        self.errors: dict[Function, str] = {}  # of the start-up callbacks that are pending
        self._pending = [function for when, function in CALLBACKS if when == "startup"]
        self._limits = limits

    def error_for(self, function: Function) -> str | None:
        """Return the start-up error that keeps a function from running, if any."""
        modules = References(function).user_modules if self.errors else set()
        for callback, error in self.errors.items():
            if callback is function:
                break  # a callback waits only for earlier ones
            if modules & References(callback).user_modules:
                return error
        return None

    async def start_up(self, deadline: float = inf) -> None:
        """Run the start-up callbacks that have not succeeded yet, in order."""
        for function in list(self._pending):
            if error := self.error_for(function) or await self._call(function, deadline):
                self.errors[function] = error
            else:
                self._pending.remove(function)
                self.errors.pop(function, None)

    async def shut_down(self) -> list[str]:
        """Run the shut-down callbacks in reverse order, and return their errors."""
        functions = [function for when, function in CALLBACKS[::-1] if when == "shutdown"]
        errors = [await self._call(each) for each in functions if not self.error_for(each)]
        return [error for error in errors if error]

    async def _call(self, function: Function, deadline: float = inf) -> str | None:
        """Run a callback, and return its error."""
        name = getattr(function, "__name__", type(function).__name__)
        seconds, advice = self._limits.host_callbacks_ms_max / 1000, "declare it with `async def`"
        try:
            with trio.move_on_at(deadline), trio.move_on_after(seconds):
                await trio.lowlevel.checkpoint()  # do not begin if no time is left
                rest = function
                if not is_async(function):
                    returned = await trio.to_thread.run_sync(function, abandon_on_cancel=True)
                    rest = partial(resolve, returned)
                advice = LOOP_ADVICE[loop := choose_loop(function)]
                if loop == "trio":
                    await resolve(rest())
                else:
                    from tremula.runtime.tasks.asyncio_thread import (
                        run_in_asyncio,  # slow to import
                    )

                    await run_in_asyncio(rest)
                return None
        except (Exception, SystemExit) as error:
            return f"callback {name} failed: {with_loop_advice(failure_of(error), advice).error}"
        return (
            f"callback {name} timed out: shorten it, or raise [limits.hooks] host_callbacks_ms_max"
        )
