"""The definition of a `@job` function: its queue, its arguments and its default options.

`@job` stores a `JobDefinition` on the function. Submitters use it to encode arguments and options,
and `using` returns a copy with other options. Workers use its `Policy`.
"""

import inspect
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from types import MethodType
from typing import Any, Final, NamedTuple

from tremula.jobs.arguments import Arguments
from tremula.jobs.backoff import own_backoff
from tremula.jobs.functions import DEFINITION, WORKFLOW
from tremula.jobs.options import check_default_options, merge_job_options, parse_job_options
from tremula.jobs.parameters import is_decorated
from tremula.jobs.periodic import NO_SCHEDULES, Schedule, Schedules, encode_schedules
from tremula.jobs.retention import KEEP, ProjectKeep
from tremula.jobs.routes import is_pattern

_POLICY_OPTIONS: Final = ("timeout", "max_attempts", "backoff", "backoff_max")


class Policy(NamedTuple):
    """A function's options, as its worker needs them.

    It registers `defaults`, and applies the retries itself to a job that has not got them.
    """

    timeout_ms: int | None = None
    concurrency: int | None = None  # concurrent attempts in one worker
    max_attempts: int | None = None
    backoff: Sequence[Any] | None = None  # the fields of a `Backoff`
    defaults: str = "{}"  # JSON, so that a policy can be hashed; see `encode_defaults`
    schedules: str = NO_SCHEDULES  # JSON too; see `encode_schedules`
    former_address: tuple[str, str] | None = None  # the queue and the name in `renamed_from`
    overlap: bool = False  # a job may run again without waiting for a silent worker's lease
    keep_ms: int | None = None  # for finished jobs; see `with_keep`
    is_workflow: bool = False


@dataclass(frozen=True)
class JobDispatcher:
    """A job function that runs others, such as Django's tasks, and their policies by job name."""

    function: Callable[..., Any]
    policies: Mapping[str | None, Policy]
    async_names: frozenset[str] = frozenset()  # the jobs to which `async_concurrency` applies


def encode_defaults(options: Mapping[str, Any]) -> str:
    """Return the options that the cluster gives to a function's jobs.

    The time limit is not among them: it belongs to the code that runs the attempt.
    """
    try:
        defaults = check_default_options(options)
    except TypeError, ValueError:
        return "{}"  # The decorator has reported it.
    defaults.pop("timeout_ms", None)
    if "tags" in defaults:
        defaults["tags"].sort()  # a set has another order in each process
    return json.dumps(defaults, sort_keys=True)


def parse_former_address(given: object, queue: str, name: str) -> tuple[str, str] | None:
    """Return the queue and the name of `renamed_from`. Raises TypeError."""
    if given is None:
        return None
    if not isinstance(given, str):
        raise TypeError(f'renamed_from: expected "NAME" or "QUEUE/NAME", got {given!r}')
    former_queue, _, former_name = given.rpartition("/")
    address = former_queue or queue, former_name
    if is_pattern(name):
        raise TypeError("renamed_from: a function for a pattern of names cannot be renamed")
    return None if address == (queue, name) else address


def parse_policy(options: Mapping[str, Any]) -> Policy:
    """Return the policy among job options. Raises TypeError or ValueError."""
    given = {name: options[name] for name in options if name in _POLICY_OPTIONS}
    parsed = parse_job_options(given, "", b"") or {}
    return Policy(
        timeout_ms=parsed.get("timeout_ms"),
        max_attempts=parsed.get("max_attempts"),
        backoff=own_backoff(parsed),
    )


def with_keep[Key](policies: Mapping[Key, Policy], of_project: ProjectKeep) -> dict[Key, Policy]:
    """Add each function's own `keep`, or else the project's, to the options that it registers."""
    return {name: _with_keep(policy, of_project) for name, policy in policies.items()}


def _with_keep(policy: Policy, of_project: ProjectKeep) -> Policy:
    keep_ms = policy.keep_ms
    if keep_ms is None:
        keep_ms = of_project.runs_ms if policy.is_workflow else of_project.jobs_ms
    options = {**json.loads(policy.defaults), KEEP: keep_ms}
    return policy._replace(defaults=json.dumps(options, sort_keys=True))


@dataclass(frozen=True, kw_only=True)
class JobDefinition:
    """One function with `@job`. Implements `Submittable`."""

    function: Callable[..., Any]  # for its annotations; other decorators may have wrapped it since
    queue: str
    name: str  # or a pattern of names
    arguments: Arguments
    options: Mapping[str, Any]  # `JobOptions` and `headers`
    concurrency: int | None
    retry_on: tuple[type[BaseException], ...] | None  # None means all
    schedule: Schedules | None = None
    former_address: tuple[str, str] | None = None  # see `Policy`
    overlap: bool = False  # likewise
    keep_ms: int | None = None
    overridden: str | None = None  # the decorator's `defaults`, after `using`

    @property
    def __tremula_job__(self) -> JobDefinition:
        return self

    def using(self, *, queue: str | None = None, **options: Any) -> JobDefinition:
        """Return a copy whose submissions have other options, or go to another queue."""
        merged = merge_job_options(self.options, options)
        for name in _policy_names(self.options) - _policy_names(merged):
            if name in options:
                _warn_of_kept_option(self.name, name)
        overridden = self.overridden or self._defaults
        return replace(self, queue=queue or self.queue, options=merged, overridden=overridden)

    @cached_property
    def _defaults(self) -> str:
        return encode_defaults(self.options)

    def called_through(self, outer: Any) -> JobDefinition:
        """Return the definition for a bound method, or for a decorator above `@job`. Hot path.

        Either may change the parameters, so they are read again, and cached by the wrapper's code.
        """
        if outer is self.function or not self.arguments:
            return self
        if type(outer) not in (MethodType, self.function) and not is_decorated(outer):
            return self
        shape = (type(outer), getattr(outer, "__code__", None))  # the same for all instances
        if shape not in self._by_shape:
            arguments = Arguments(outer, self.arguments.injected)
            self._by_shape[shape] = replace(self, arguments=arguments)
        return self._by_shape[shape]

    @cached_property
    def _by_shape(self) -> dict[object, JobDefinition]:
        return {}

    @cached_property
    def policy(self) -> Policy:
        """Raises TypeError or ValueError for an invalid option."""
        if self.concurrency is not None and not (
            isinstance(self.concurrency, int) and self.concurrency > 0
        ):
            raise ValueError(f"concurrency: expected a positive integer, got {self.concurrency!r}")
        policy = parse_policy(self.options)
        schedules = encode_schedules(self.schedule, self._payload_of)
        return policy._replace(
            concurrency=self.concurrency,
            defaults=self._defaults,
            schedules=schedules,
            former_address=self.former_address,
            overlap=self.overlap,
            keep_ms=self.keep_ms,
            is_workflow=hasattr(self.function, WORKFLOW),
        )

    def _payload_of(self, schedule: Schedule) -> object:
        if is_pattern(self.name):
            raise ValueError("the function needs one job name, not a pattern")
        if hasattr(self.function, WORKFLOW) and (schedule.args or schedule.kwargs):
            raise ValueError("a workflow gets no input from it: start the run from a periodic job")
        return self.arguments.encode(schedule.args, schedule.kwargs)


def _policy_names(options: Mapping[str, Any]) -> set[str]:
    """Return the options in use that a worker applies. Either part of a backoff replaces both."""
    names = {name for name, value in options.items() if value is not None}
    if names & {"backoff", "backoff_max"}:
        names |= {"backoff", "backoff_max"}
    return names.intersection(_POLICY_OPTIONS)


@lru_cache  # so that each is logged once
def _warn_of_kept_option(job_name: str, option: str) -> None:
    import logging  # slow to import

    logging.getLogger("tremula.jobs").warning(
        '%s=None has no effect on "%s": its worker applies the value of @job. Pass another value',
        option,
        job_name,
    )


def definition_of(function: object) -> JobDefinition | None:
    """Return the definition of a function with `@job` or `@workflow`. Hot path."""
    found = getattr(function, DEFINITION, None)
    return found.called_through(function) if isinstance(found, JobDefinition) else None


def is_job(value: object) -> bool:
    """Return whether a module's global has `@job`. A lazy proxy claims to have any attribute."""
    function = value.__func__ if type(value) is MethodType else value
    return isinstance(inspect.getattr_static(function, DEFINITION, None), JobDefinition)
