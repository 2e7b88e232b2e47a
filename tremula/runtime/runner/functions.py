"""The functions of a runner, which may run once the start-up callbacks allow it.

A runner is a process for user code. It looks up each function by its route: a queue and job names,
or None and a hook's id.

What a failed `@on_startup` callback does depends on `site.callback_s_max`. In a worker that is
None, and the process fails. On a node, callbacks have this time limit, and a thread retries the
failed ones. Meanwhile the functions are *held*: `find` postpones their attempts.
"""

import inspect
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from functools import partial
from importlib import import_module
from math import inf
from typing import Any

from tremula.runtime.calls.attempt import Function
from tremula.runtime.calls.logs import log
from tremula.runtime.calls.middleware import django_middleware
from tremula.runtime.calls.outcomes import Failed, Postponed
from tremula.runtime.loading.callbacks import Callback, CallbackFailed, Callbacks, name_of
from tremula.runtime.loading.decisions import choose_loop
from tremula.runtime.loading.plans import make_plans
from tremula.runtime.loading.program import Handler
from tremula.runtime.project import Loop
from tremula.runtime.runner import loops, protocol
from tremula.runtime.runner.channel import Channel
from tremula.runtime.runner.dispatch import Dispatch
from tremula.runtime.runner.protocol import AttemptRequest, RouteKey
from tremula.runtime.runner.site import Site
from tremula.runtime.tasks.callables import is_async
from tremula.runtime.tasks.wrong_loop import WrongLoop


class Functions:
    def __init__(self, site: Site, handlers: Sequence[Handler], channel: Channel) -> None:
        self.handlers = handlers
        self._by_route = {(each.queue, each.names): each.function for each in handlers}
        self.async_routes = {route for route, each in self._by_route.items() if is_async(each)}
        self.dispatch = Dispatch((each.names, each.in_group) for each in handlers)
        self._loops: dict[RouteKey, Any] = {}
        self._site = site
        self._channel = channel
        self._callbacks = Callbacks()
        self._held: Postponed | None = None  # by a start-up callback

    def loop_of(self, route: RouteKey) -> Loop:
        """Return the event loop on which a function is awaited. Hot path."""
        if route not in self._loops:  # a sync function has returned an awaitable
            self._loops[route] = choose_loop(self._by_route[route])
        loop: Loop = self._loops[route]
        return loop

    def find(self, request: AttemptRequest, route: RouteKey) -> Function | Failed | Postponed:
        """Return the function to call, or the attempt's outcome if it cannot run. Hot path."""
        function = self._by_route.get(route)
        if function is None:
            return Failed(f'no function "{route[1]}" in the modules as they are now')
        if request.settings is None:
            return self._held or function
        return partial(function, settings=request.settings)  # a built-in handler

    def start_up(self) -> None:
        """Run the pending callbacks."""
        self._callbacks.start_up(self._call_back)
        if error := self._callbacks.error:
            if self._site.callback_s_max is None:
                raise error
            self._log("start-up failed", error)
        django_middleware()  # so that its import does not use the timeout of the first attempt
        plans = make_plans(self.handlers)
        self._loops = {each.route: each.loop for each in plans if each.route and each.loop}
        for queue, name in self.async_routes:
            # Import a hook's event loop now, because that could exceed its first attempt's timeout.
            if queue is None:
                import_module(self.loop_of((queue, name)))
        self._held = Postponed(round(self._site.callback_retry_s * 1000)) if error else None

    def report_ready(self) -> None:
        """Send READY to the supervisor, and schedule a retry of a callback if that can help."""
        errors = {
            f"{getattr(callback, '__module__', '')}:{name_of(callback)}": str(error)
            for callback, error in self._callbacks.errors.items()
        }
        self._channel.send(protocol.READY, errors, self._callbacks.before_successor)
        error = self._callbacks.error
        if error is not None and not isinstance(error.__cause__, WrongLoop):
            threading.Thread(target=self._retry, name="tremula-start-up", daemon=True).start()

    def shut_down(self) -> None:
        for error in self._callbacks.shut_down(self._call_back):
            self._log("shut-down failed", error)

    def _retry(self) -> None:
        time.sleep(self._site.callback_retry_s)
        self.start_up()
        self.report_ready()

    def _call_back(self, function: Callback) -> None:
        """Run one callback. With a time limit it runs in a thread, which can be left behind."""
        seconds = self._site.callback_s_max
        if seconds is None:
            _run_to_end(function, inf)
            return
        self._channel.send(protocol.LOADING, name_of(function))
        ended: Future[bool] = Future()

        def run() -> None:
            try:
                ended.set_result(_run_to_end(function, seconds))
            except BaseException as error:
                ended.set_exception(error)

        threading.Thread(target=run, name="tremula-callback", daemon=True).start()
        if not (wait([ended], seconds).done and ended.result()):
            raise CallbackFailed(
                f"callback {name_of(function)} timed out: shorten it, or raise [limits.hooks]"
                " host_callbacks_max"
            )

    def _log(self, message: str, error: CallbackFailed) -> None:
        if self._site.callback_s_max is None:
            log.error("a shut-down callback failed", exc_info=error.__cause__)
        else:
            self._channel.send(protocol.LOG, 0, "error", message, {"reason": str(error)})


def _run_to_end(function: Callback, timeout_s: float) -> bool:
    """Call a callback, and await its result. Return False if the awaiting has timed out."""
    returned = function()
    if isinstance(returned, Future):
        returned = returned.result()
    if not inspect.isawaitable(returned):
        return True
    return loops.wait(choose_loop(function), returned, timeout_s)
