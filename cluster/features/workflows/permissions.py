"""The grants for what a journal copies from elsewhere: events, and the outcomes of children."""

from __future__ import annotations

from typing import Any, Final

import apsw

from cluster.core.access.event_permissions import ALL_KEYS, needs_for_pattern
from cluster.core.access.permissions import as_list, as_text
from cluster.core.access.redaction import REDACTED, Row, blank
from cluster.core.access.rules import AccessRules, Args, Needs, Redacting
from cluster.core.machine.access.grants import Need
from cluster.core.machine.nesting import contents
from tremula.events.topics import pattern_covers
from tremula.limits.workflows import WAIT_SOURCES_MAX
from tremula.requests import REQUESTS


def _needs_for_sources(sources: list[Any]) -> Needs:
    for kind, pattern, key, *_ in map(as_list, sources):
        if kind != "signal":
            is_of_key = pattern_covers("hooks.kv.>", as_text(pattern)) and key is not None
            yield from needs_for_pattern(pattern, (as_text(key), None) if is_of_key else ALL_KEYS)


def _wait(args: Args, connection: apsw.Connection) -> Needs:
    return _needs_for_sources(as_list(args[4])[:WAIT_SOURCES_MAX])  # apply rejects more


def _spawn(args: Args, connection: apsw.Connection) -> Needs:
    queues = {as_text(job[0]) for _, job in contents(REQUESTS["workflow.spawn"], args)}
    return [Need("jobs.read", queue) for queue in sorted(queues)]


def _entry(entry: Row, request: Redacting) -> Row:
    if request.allows(_needs_for_sources(entry["sources"])):
        return entry
    sources = [[kind, name, blank(key), None, None] for kind, name, key, *_ in entry["sources"]]
    return {**entry, "sources": sources, "event": None, "result": f'"{REDACTED}"'}


def _timeline(run: Row, request: Redacting) -> Row:
    run = {**run, "entries": [_entry(entry, request) for entry in run["entries"]]}
    if run["parent"] is None or request.allows([Need("jobs.read", run["parent_queue"])]):
        return run
    return {**run, "parent": None, "parent_queue": None}


def _child(child: Row, request: Redacting) -> Row:
    if request.allows([Need("jobs.read", child["queue"])]):
        return child
    return {**child, "queue": REDACTED, "name": REDACTED, "result": None, "error": REDACTED}


RULES: Final = AccessRules(
    needs={"sources": _wait, "children": _spawn},
    redactions={"timeline": _timeline, "child": _child},
)
