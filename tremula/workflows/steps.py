"""Run a step, or return what the journal has recorded for it."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable
from contextlib import nullcontext
from typing import Any, Final, NamedTuple, TypedDict

from tremula.effects import Effect, are_effects, as_list
from tremula.handlers.exceptions import GiveUp
from tremula.jobs.options import as_json, parse_job_options
from tremula.limits.events import ERROR_BYTES_MAX, RESULT_BYTES_MAX
from tremula.limits.workflows import JOURNAL_ENTRIES_MAX
from tremula.tasks.callables import NotRun, leaves
from tremula.tasks.tracing import Span
from tremula.values import typed_json
from tremula.values.encoding import shorten
from tremula.workflows.journal import REFUSALS, Journal
from tremula.workflows.types import CURRENT_STEP, Step, WithEffects

log: Final = logging.getLogger("tremula.jobs")
_MIXED_EFFECTS: Final = "return only effects, or in a workflow one WithEffects(result, effects)"


class StepOptions(TypedDict, total=False):
    """The options of a step."""

    max_attempts: int
    backoff: Iterable[str]  # the last delay repeats
    timeout: str | None  # of one attempt


class Call(NamedTuple):
    """A step's function with its arguments, and how to run it."""

    function: Callable[[], Any]
    result_type: Any
    is_cleanup: bool  # it was called while an exception was being handled
    max_attempts: int = 3
    backoff_ms: Iterable[int] = (1_000, 10_000, 60_000)
    timeout_ms: int | None = None


def parse_options(options: StepOptions) -> dict[str, Any]:
    if unknown := options.keys() - StepOptions.__optional_keys__:
        raise TypeError(
            f'a step has no option "{min(unknown)}", only max_attempts, backoff and timeout: pass'
            " keyword arguments with functools.partial"
        )
    return (parse_job_options(options, "", b"") or {}) if options else {}


def split(returned: Any, hint: Any) -> tuple[str | None, list[Effect]]:
    """Return a result as JSON, and the effects. Raises GiveUp if they cannot be stored."""
    if returned is None:
        return None, []
    effects: list[Effect] = []
    if isinstance(returned, WithEffects):
        returned, effects = returned.result, list(as_list(returned.effects))
    elif are_effects(returned) and returned:
        returned, effects = None, list(as_list(returned))
    if not are_effects(effects):
        raise GiveUp(f"the result cannot be stored: {_MIXED_EFFECTS}")
    return None if returned is None else encode_result(returned, hint), effects


def encode_result(returned: Any, hint: Any) -> str:
    """Return the result of a step or a child as JSON. Raises GiveUp if it cannot be stored."""
    try:
        if any(isinstance(each, Effect | WithEffects) for each in leaves(returned)):
            raise TypeError(_MIXED_EFFECTS)
        text = as_json(typed_json.encode(returned))
        if (size := len(text.encode())) > RESULT_BYTES_MAX:
            raise ValueError(f"{size} bytes, at most {RESULT_BYTES_MAX}: put it under a key")
        if hint is not Any and not (type(returned) is hint and hint in (int, str, bool)):
            typed_json.check_restored(returned, typed_json.decode(json.loads(text), hint))
    except Exception as error:  # the validators of models may raise anything
        raise GiveUp(f"the result cannot be stored: {error}") from None
    return text


async def perform(journal: Journal, call: Call, name: str) -> Any:
    """Return a step's result as it is stored, so that the first call sees what a replay does."""
    while name not in journal.entries or (await journal.settled(name))["state"] == "ready":
        journal.check()
        is_full = name not in journal.entries and len(journal.entries) >= JOURNAL_ENTRIES_MAX
        if is_full or (journal.is_cancelled and not call.is_cleanup):
            journal.is_cancelled = False
            await _record(journal, call, name, [], 0, None, "not started", 0)  # the cluster decides
        else:
            await _traced_attempt(journal, call, name)
    if (result := journal.entries[name]["result"]) is None:
        return None
    return journal.decode(f'the result of "{name}"', json.loads(result), call.result_type)


async def _traced_attempt(journal: Journal, call: Call, name: str) -> None:
    number = journal.entries.get(name, {}).get("attempts", 0) + 1
    run = f"{journal.submitted_ms}-{journal.job_id}-{journal.restarts}"
    span = None
    if journal.traceparent is not None:
        attributes = {"tremula.job.id": journal.job_id, "tremula.attempt": number}
        span = Span(f"step {name.partition('#')[0]}", "CONSUMER", [journal.traceparent], attributes)
    token = CURRENT_STEP.set(Step(name, number, f"{run}-{name}"))
    try:
        with span.as_current() if span else nullcontext():
            await _attempt(journal, call, name, number, span.traceparent if span else None)
    finally:
        CURRENT_STEP.reset(token)
        if span:
            span.end(None if journal.state_of(name) == "completed" else "error")


async def _attempt(
    journal: Journal, call: Call, name: str, number: int, traceparent: str | None
) -> None:
    runtime, started_at = journal.runtime, journal.runtime.now()

    def took_ms() -> int:
        return round((runtime.now() - started_at) * 1000)

    is_final = number >= call.max_attempts
    try:
        returned = await runtime.call(call.function, call.timeout_ms and call.timeout_ms / 1000)
        result, effects = split(returned, call.result_type)
    except (Exception, SystemExit) as error:
        log.warning('step "%s" of run %d failed', name, journal.job_id, exc_info=error)
        is_final |= isinstance(error, GiveUp | NotRun)
        text = f"{type(error).__name__}: {error}"
    else:
        try:
            units = journal.units(effects, traceparent)
            return await _record(journal, call, name, units, took_ms(), result, None, None)
        except REFUSALS as error:
            text = f"effects refused: {error.message()}"
    retry_ms = None if is_final else [0, *call.backoff_ms][: number + 1][-1]
    await _record(
        journal, call, name, [], took_ms(), None, shorten(text, ERROR_BYTES_MAX), retry_ms
    )


async def _record(
    journal: Journal,
    call: Call,
    name: str,
    units: list[Any],
    took_ms: int,
    result: str | None,
    error: str | None,
    retry_ms: int | None,
) -> None:
    arguments = (units, name, call.is_cleanup, took_ms, result, error, retry_ms)
    number, state = await journal.send("workflow.step", *arguments)
    journal.entries[name] = {"number": number, "state": state, "result": result, "error": error}
