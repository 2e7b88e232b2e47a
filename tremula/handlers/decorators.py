"""The decorators for handlers and their callbacks.

    @hook("hooks.kv.*", priority=10)
    async def on_write(context: HookContext) -> list[Effect] | None: ...

`@hook` only marks the function. There is no global registry, because one process may run many
nodes. The code that loads a module collects its marked functions.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, Never, TypeVar, get_args

from tremula.tasks.callables import validate_callable
from tremula.values.units import Duration, format_timedeltas

Loop = Literal["asyncio", "trio"]

LOOP: Final = "__tremula_loop__"
LOOP_VARIABLE: Final = "TREMULA_LOOP"  # for functions that declare none; `[hooks] loop` sets it
MARK: Final = "__tremula_hook__"
_NON_OPTIONS: Final = ("pattern", "name", "loop", "unknown")  # among the parameters of `hook`
_F = TypeVar("_F", bound=Callable[..., Any])

CALLBACKS: Final[list[tuple[str, Callable[[], object]]]] = []
"""The callbacks in the order of their definition. This is global so that any helper module can have
them: only a handler host runs them, and it serves one node."""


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
    debounce: Duration | None = None,
    debounce_ms: int | None = None,
    debounce_max: Duration | None = None,
    debounce_ms_max: int | None = None,
    throttle: Duration | None = None,
    throttle_ms: int | None = None,
    batch_max: int | None = None,
    batch_wait: Duration | None = None,
    batch_wait_ms: int | None = None,
    timeout: Duration | None = None,
    timeout_ms: int | None = None,
    retry_count: int | None = None,
    on_failure: str | None = None,
    breaker_failures: int | None = None,
    breaker_open: Duration | None = None,
    breaker_open_ms: int | None = None,
    report_executions: bool | None = None,
    execution_mode: str | None = None,
    queue: str | None = None,
    job: str | None = None,
    job_priority: str | None = None,
    enabled: bool | None = None,
    required: bool | None = None,
    loop: Loop | None = None,
    **unknown: Never,
) -> Callable[[_F], _F]:
    """Mark a sync or async function as a handler for topics that match `pattern`.

    Without a pattern, the function runs only if a `[[hooks.handlers]]` table names it. The
    arguments are the keys of that table (docs/guides/hooks.md), with the same defaults. They are
    validated when the node starts. Unknown arguments are reported then too, because raising here
    would keep the module's other handlers from loading.

    `loop` overrides the project's loop (`[hooks] loop` or TREMULA_LOOP) for an async function.
    """
    given = dict(locals())
    if callable(pattern):
        raise TypeError("@hook needs its parentheses: @hook() or @hook(PATTERN)")
    options = {k: v for k, v in given.items() if k not in _NON_OPTIONS and v is not None} | unknown

    def mark(function: _F) -> _F:
        setattr(function, MARK, Mark(pattern, name, format_timedeltas(options)))
        setattr(function, LOOP, loop)
        return function

    return mark


def job(queue: str, names: str | None = None, **options: Any) -> Callable[[_F], _F]:
    """Mark a function as the worker for a queue's jobs.

    It gets the jobs whose names match the pattern `names`, or by default its own name. `options`
    are the arguments of `hook` that apply to jobs.
    """
    return hook(queue=queue, job=names, **options)


def on_startup(function: Callable[[], object] | None = None, *, loop: Loop | None = None) -> Any:
    """Call a sync or async function in each handler host, before its first attempt."""
    return _add_callback("startup", loop, function)


def on_shutdown(function: Callable[[], object] | None = None, *, loop: Loop | None = None) -> Any:
    """Call a sync or async function after a host's last attempt, on a reload or a clean stop."""
    return _add_callback("shutdown", loop, function)


def _add_callback(when: str, loop: Loop | None, function: Callable[[], object] | None) -> Any:
    if function is None:
        return partial(_add_callback, when, loop)
    if loop is not None:
        setattr(function, LOOP, loop)
    if problem := validate_function(function):
        raise TypeError(f"the function with @on_{when} {problem}")
    CALLBACKS.append((when, function))
    return function


def validate_function(function: object) -> str | None:
    """Return why a decorated function cannot run, or None."""
    if (loop := getattr(function, LOOP, None)) not in (None, *get_args(Loop)):
        return f'has loop={loop!r}: expected "asyncio" or "trio"'
    return validate_callable(function)
