"""The decorators for handlers, jobs and their callbacks.

    @hook("hooks.kv.*", priority=10)
    async def on_write(context: HookContext) -> list[Effect] | None: ...

`@hook` only marks the function. There is no global registry, because one process may run many
nodes. The code that loads a module collects its marked functions.
"""

from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial, wraps
from types import FunctionType, MethodType
from typing import (
    Any,
    Concatenate,
    Final,
    Never,
    Protocol,
    Unpack,
    cast,
    overload,
)

from tremula.effects import Effects, WithEffects
from tremula.events.key_changes import KEY_CHANGED
from tremula.events.topics import did_you_mean
from tremula.jobs.arguments import Arguments
from tremula.jobs.definition import JobDefinition, parse_former_address
from tremula.jobs.functions import DEFINITION, JobFunction
from tremula.jobs.options import JobOptions, check_default_options
from tremula.jobs.periodic import Schedules
from tremula.jobs.retention import parse_keep
from tremula.runtime.api.hook_options import HookOptions, Scope
from tremula.runtime.api.injected import parse_injected
from tremula.runtime.api.marks import MARK, Mark, set_mark, with_attributes
from tremula.runtime.project import Isolation, Loop, validate
from tremula.runtime.tasks.callables import is_async, validate_callable
from tremula.values.units import Duration, format_timedeltas

LOOP: Final = "__tremula_loop__"
ISOLATION: Final = "__tremula_isolation__"
# Matches only a result of type list[Any], which a type checker would otherwise take for effects.
_Errors = type[Exception] | Iterable[type[Exception]]
type _Async[R] = Coroutine[Any, Any, R]

CALLBACKS: Final[list[tuple[str, Callable[[], object]]]] = []
"""The callbacks in the order of their definition. This is global so that any helper module can have
them."""
OVERLAPPING: Final[list[object]] = []
"""The shut-down callbacks with `overlap=True`. A bound method could not carry a mark."""
CALLED_DIRECTLY: Final[set[object]] = set()
"""The start-up callbacks that the program has called itself, so `client.work` must not."""


def hook[F: Callable[..., Any]](
    pattern: str | None = None,
    *,
    name: str | None = None,
    loop: Loop | None = None,
    **options: Unpack[HookOptions],
) -> Callable[[F], F]:
    """Mark a sync or async function as a handler for topics that match `pattern`.

    The function gets a `HookContext`. A second parameter without a default gets the payload, as
    the type of its annotation, or with `batch_max` a list of payloads.

    With `keys` instead of a pattern, that parameter gets a `Change` for each key with this prefix,
    and then for each write, delete and expiry (docs/guides/key-hooks.md).

    Without either, the function runs only if a `[[hooks.handlers]]` table names it. The
    arguments are the keys of that table (docs/reference/configuration.md), with the same defaults.
    They are validated when the node starts. Unknown arguments are reported then too, because
    raising here would keep the module's other handlers from loading.

    Stacked decorators define separate handlers, each of which needs its own `name`.

    `loop` overrides the project's loop (`[hooks] loop` or TREMULA_LOOP) for an async function.
    """
    if callable(pattern):
        raise TypeError("@hook needs its parentheses: @hook() or @hook(PATTERN)")
    return _marker(pattern, name, loop, options)


def _marker[F: Callable[..., Any]](
    pattern: str | None, name: str | None, loop: Loop | None, options: Mapping[str, object]
) -> Callable[[F], F]:
    given = given_options(options)
    if pattern is None and "keys" in given:
        pattern = KEY_CHANGED
    on_reset = None
    if callable(reset := options.get("on_reset")):
        on_reset = with_attributes(reset)  # several hooks may share the function
        vars(on_reset).update({MARK: Mark(None, name, {}), LOOP: loop})
    declared = Mark(pattern, name, given, on_reset=on_reset)

    def mark(function: F) -> F:
        set_mark(function, declared)
        setattr(function, LOOP, loop)
        return function

    return mark


def given_options(options: Mapping[str, object]) -> dict[str, object]:
    """Return a hook's options in the form of a `[[hooks.handlers]]` table of the configuration."""
    known = HookOptions.__annotations__
    given = {key: value for key, value in options.items() if value is not None or key not in known}
    if given.pop("on_reset", None):
        given["on_reset"] = True
    return dict(format_timedeltas(given))


class JobSettings(JobOptions, total=False):
    """The options of `@job`: these, and all `JobOptions` as the defaults of its jobs."""

    name: str | None  # the job's name, by default the function's
    renamed_from: str | None  # "NAME" or "QUEUE/NAME": it takes over those jobs
    schedule: Schedules | None  # a cron expression, an interval, a `Schedule` or a list of those
    overlap: bool | None  # run its jobs again without waiting for the lease of a silent worker
    keep: Duration | None  # how long its finished jobs are kept, such as "7d"
    loop: Loop | None  # "asyncio" or "trio", for an async function
    isolation: Isolation | None  # "process", "shared" or "none": whose globals it shares
    injected: Sequence[str] | None  # the parameters that other decorators supply
    version: int | None  # on nodes: the version of the handler's policy
    scope: Scope | None  # on nodes: which of them run it (docs/guides/operating-hooks.md)
    selector: Mapping[str, str] | None  # with `scope="selector"`: the labels that a node needs
    enabled: bool | None  # on nodes: whether the handler is enabled initially
    required: bool | None  # on nodes: do not start if the function cannot load


class JobDecorator(Protocol):
    """The result of `job(...)`. It keeps the types of a function's arguments and result."""

    @overload
    def __call__[**P, L: list[Never]](
        self, function: Callable[Concatenate[Any, P], _Async[L]], /
    ) -> JobFunction[P, L, _Async[L]]: ...
    @overload
    def __call__[**P, L: list[Never]](
        self, function: Callable[Concatenate[Any, P], L], /
    ) -> JobFunction[P, L, L]: ...
    @overload
    def __call__[**P, E: Effects | None](
        self, function: Callable[Concatenate[Any, P], _Async[E]], /
    ) -> JobFunction[P, None, _Async[E]]: ...
    @overload
    def __call__[**P, E: Effects | None](
        self, function: Callable[Concatenate[Any, P], E], /
    ) -> JobFunction[P, None, E]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], _Async[WithEffects[R]]], /
    ) -> JobFunction[P, R, _Async[WithEffects[R]]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], _Async[R]], /
    ) -> JobFunction[P, R, _Async[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], WithEffects[R]], /
    ) -> JobFunction[P, R, WithEffects[R]]: ...
    @overload
    def __call__[**P, R](
        self, function: Callable[Concatenate[Any, P], R], /
    ) -> JobFunction[P, R, R]: ...


def job(
    queue: str,
    names: str | None = None,
    *,
    retry_on: _Errors | None = None,
    **options: Unpack[JobSettings],
) -> JobDecorator:
    """Define a job: a sync or async function of a `JobContext` and typed arguments.

    It gets the queue's jobs whose names match the pattern `names`, or by default its own name.
    With `retry_on`, any other exception is not retried. `options` are the defaults of its
    jobs. Without a `concurrency_key`, `concurrency` limits its attempts in each worker or node.
    """
    if callable(queue):
        raise TypeError('@job needs a queue: @job("mail")')
    if unknown := options.keys() - JobSettings.__annotations__.keys():
        hint = did_you_mean(min(unknown), [*JobSettings.__annotations__, "retry_on"])
        raise TypeError(f'there is no option "{min(unknown)}"{hint}')
    retried = None if retry_on is None else exception_classes(retry_on)
    isolation = options.pop("isolation", None)
    injected = options.pop("injected", None)
    keep_ms = parse_keep(options.pop("keep", None))
    defaults, for_handler = _split_options(options)
    overlap = _parse_overlap(options)
    renamed_from = for_handler.pop("renamed_from", None)
    address = {"queue": queue} if names is None else {"queue": queue, "job": names}
    name, loop = for_handler.pop("name", None), for_handler.pop("loop", None)
    mark = _marker(None, name, loop, dict(**address, **for_handler))

    def define(function: Any) -> Any:
        if isinstance(function, staticmethod | classmethod):  # they hand out the function inside
            return type(function)(define(function.__func__))
        if isinstance(function, MethodType):
            function = with_attributes(function)
        mark(function)
        setattr(function, ISOLATION, isolation)
        own_name = options.get("name") or getattr(function, "__name__", type(function).__name__)
        _report_invalid_options(str(own_name), defaults)
        definition = JobDefinition(
            function=function,
            queue=queue,
            name=str(names or own_name),
            arguments=Arguments(function, parse_injected(function, injected)),
            options=defaults,
            concurrency=for_handler.get("concurrency"),
            retry_on=retried,
            schedule=options.get("schedule"),
            former_address=parse_former_address(renamed_from, queue, str(names or own_name)),
            overlap=overlap,
            keep_ms=keep_ms,
        )
        setattr(function, DEFINITION, definition)
        if not hasattr(type(function), "using"):
            function.using = definition.using
        return function

    return cast(JobDecorator, define)


def _parse_overlap(options: Mapping[str, Any]) -> bool:
    overlap = options.get("overlap")
    if not isinstance(overlap, bool | None):
        raise TypeError(f"overlap: expected True or False, got {overlap!r}")
    if overlap and options.get("max_attempts") == 1:
        raise TypeError("overlap=True may start a job twice, and max_attempts=1 forbids that")
    return bool(overlap)


def _report_invalid_options(name: str, defaults: Mapping[str, Any]) -> None:
    """Log an invalid option. The function still loads, to run jobs that are submitted by name."""
    try:
        check_default_options(defaults)
    except (TypeError, ValueError) as error:
        import logging  # slow to import

        logging.getLogger("tremula.jobs").error("%s has an invalid option: %s", name, error)


def _split_options(options: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the defaults for submissions, and the handler's options. Both have the timeout."""
    defaults = {name: options[name] for name in options if name in JobOptions.__annotations__}
    if defaults.get("concurrency_key") is None:
        defaults.pop("concurrency", None)
    only_for_jobs = {*defaults, "schedule"} - {"timeout"}
    return defaults, {name: options[name] for name in options if name not in only_for_jobs}


def exception_classes(given: object) -> tuple[type[BaseException], ...]:
    classes = tuple(given) if isinstance(given, Iterable) else (given,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in classes):
        raise TypeError(f"retry_on: expected exception classes, such as [OSError], got {given!r}")
    return classes


def on_startup(function: Callable[[], object] | None = None, *, loop: Loop | None = None) -> Any:
    """Call a sync or async function in each process, before its first hook or job."""
    return _add_callback("startup", loop, function)


def on_shutdown(
    function: Callable[[], object] | None = None, *, loop: Loop | None = None, overlap: bool = False
) -> Any:
    """Call a sync or async function after a process's last attempt, on a reload or a clean stop.

    When a timeout replaces the hooks' process, hooks wait until the function has run, so that it
    can save what `@on_startup` loads. With `overlap=True`, the new process may start first.
    """
    if not isinstance(overlap, bool):
        raise TypeError(f"overlap: expected True or False, got {overlap!r}")
    if function is None:
        return partial(on_shutdown, loop=loop, overlap=overlap)
    if overlap:
        OVERLAPPING.append(function)
    return _add_callback("shutdown", loop, function)


def _add_callback(when: str, loop: Loop | None, function: Callable[[], object] | None) -> Any:
    if function is None:
        return partial(_add_callback, when, loop)
    if loop is not None:
        setattr(function, LOOP, loop)
    if problem := validate_function(function):
        raise TypeError(f"the function with @on_{when} {problem}")
    CALLBACKS.append((when, function))
    is_plain = when == "startup" and isinstance(function, FunctionType)
    return _noting_calls(function) if is_plain else function


def _noting_calls(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a start-up callback, so that a call by the program adds it to CALLED_DIRECTLY."""

    def call(*args: object, **kwargs: object) -> Any:
        CALLED_DIRECTLY.add(function)
        return function(*args, **kwargs)

    async def call_and_await(*args: object, **kwargs: object) -> object:
        return await call(*args, **kwargs)

    return wraps(function)(call_and_await if is_async(function) else call)


def validate_function(function: object) -> str | None:
    """Return why a decorated function cannot run, or None."""
    for name, attribute in ("loop", LOOP), ("isolation", ISOLATION):
        value = getattr(function, attribute, None)
        if problem := validate(name, value):
            return f"has {name}={value!r}: {problem}"
    return validate_callable(function)
