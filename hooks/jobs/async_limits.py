"""Apply `async_concurrency` to the job handlers of this node.

A handler's `concurrency` is registered in the cluster, and is the same on all nodes. This limit is
each node's own, so it has another field.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace

from hooks.configuration.definition import HandlerDefinition
from hooks.configuration.python_settings import PythonSettings
from hooks.limits import HookLimits
from tremula.client.api.jobs.work.async_slots import is_explicit, project_limit


def with_async_limits(
    handlers: Iterable[HandlerDefinition],
    async_functions: Collection[str | None],
    environment: Mapping[str, str],
    limits: HookLimits,
) -> tuple[HandlerDefinition, ...]:
    """Give the limit to the handlers of async job functions, which are named by their ids.

    The setting's default yields to a handler's own `concurrency`, and to the node's
    `attempts_in_flight_max`. Raises ValueError for an invalid variable.
    """
    if not async_functions:
        return tuple(handlers)
    limit = project_limit(environment)

    def limited(handler: HandlerDefinition) -> HandlerDefinition:
        code = handler.settings
        is_async = isinstance(code, PythonSettings) and code.handler_id in async_functions
        if handler.gets_events or not is_async:
            return handler
        if is_explicit(environment):
            return replace(handler, async_concurrency=limit)
        if handler.has_own_concurrency:
            return handler
        return replace(handler, async_concurrency=min(limit, limits.attempts_in_flight_max))

    return tuple(map(limited, handlers))


def attempts_max(handler: HandlerDefinition) -> int:
    """Return how many jobs of a handler may run concurrently on this node."""
    if handler.async_concurrency is None or handler.has_own_concurrency:
        return handler.concurrency
    return handler.async_concurrency
