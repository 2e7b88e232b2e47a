"""The `@hook` and `@job` decorators.

    @hook("hooks.kv.*", priority=10)
    async def on_write(context: HookContext) -> list[Effect] | None: ...

The decorator only marks the function. There is no global registry, because one process may run many
nodes. The code that loads a module collects its marked functions.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Never, TypeVar

MARK: Final = "__tremula_hook__"
_NON_OPTIONS: Final = ("pattern", "name")  # arguments of @hook that are not options
_F = TypeVar("_F", bound=Callable[..., Any])


@dataclass(frozen=True, slots=True)
class Mark:
    pattern: object
    name: object
    options: dict[str, object]


def hook(
    pattern: str | None = None,
    *,
    name: str | None = None,
    version: int | None = None,
    filter: str | None = None,
    scope: str | None = None,
    selector: Mapping[str, str] | None = None,
    partitions: int | None = None,
    order_by: str | None = None,
    start: str | int | None = None,
    priority: int | None = None,
    after: str | Sequence[str] | None = None,
    concurrency: int | None = None,
    rate_limit: str | None = None,
    rate_limit_per_key: str | None = None,
    debounce: str | None = None,
    debounce_ms: int | None = None,
    debounce_max: str | None = None,
    debounce_ms_max: int | None = None,
    throttle: str | None = None,
    throttle_ms: int | None = None,
    batch_max: int | None = None,
    batch_wait: str | None = None,
    batch_wait_ms: int | None = None,
    timeout: str | None = None,
    timeout_ms: int | None = None,
    retry_count: int | None = None,
    on_failure: str | None = None,
    breaker_failures: int | None = None,
    breaker_open: str | None = None,
    breaker_open_ms: int | None = None,
    report_executions: bool | None = None,
    execution_mode: str | None = None,
    queue: str | None = None,
    job: str | None = None,
    job_priority: str | None = None,
    enabled: bool | None = None,
    required: bool | None = None,
    **unknown: Never,
) -> Callable[[_F], _F]:
    """Mark a sync or async function as a handler for topics that match `pattern`.

    Without a pattern, the function runs only if a `[[hooks.handlers]]` table names it. The
    arguments are the keys of that table (docs/guides/hooks.md), with the same defaults. They are
    validated when the node starts. Unknown arguments are reported then too, because raising here
    would keep the module's other handlers from loading.
    """
    given = dict(locals())
    if callable(pattern):
        raise TypeError("@hook needs its parentheses: @hook() or @hook(PATTERN)")
    options = {key: given[key] for key in _OPTIONS if given[key] is not None} | unknown

    def mark(function: _F) -> _F:
        setattr(function, MARK, Mark(pattern, name, options))
        return function

    return mark


def job(queue: str, names: str | None = None, **options: Any) -> Callable[[_F], _F]:
    """Mark a function as the worker for a queue's jobs.

    It gets the jobs whose names match the pattern `names`, or by default its own name. `options`
    are the arguments of `hook` that apply to jobs.
    """
    return hook(queue=queue, job=names, **options)


_OPTIONS: Final = tuple(
    name
    for name, parameter in inspect.signature(hook).parameters.items()
    if name not in _NON_OPTIONS and parameter.kind is not inspect.Parameter.VAR_KEYWORD
)
