"""Translate the filters of a job listing to an SQL condition on the table `jobs`.

SQLite does all of the matching, so that a search in a thread does not hold the GIL while it scans.
Only a long text is matched in Python, because SQLite's `instr` can take quadratic time.

`condition_of` validates the filters, and joins their clauses from `_FILTERS`. The filter `search`
looks in a job's id, name, keys, tenant, tags and errors. The filter `text` also looks in its
payload, which SQL cuts out of the stored msgpack. For a *restricted* caller, who may not read every
job's content, a match in a redacted field does not count.
"""

import json
import operator
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import apsw

from pubsub.group_state.job_tables import IS_SUSPENDED
from tremula.events.topics import did_you_mean
from tremula.jobs.states import NAMES, SCHEDULED
from tremula.values.arguments import is_count, malformed
from tremula.values.rejection import Rejection

SHORT_TEXT_BYTES: Final = 256
WAITING: Final = "waiting"  # as a filter, the scheduled jobs that are suspended runs
IS_RUN: Final = (
    "(EXISTS(SELECT 1 FROM workflow_runs WHERE id = jobs.id) OR EXISTS(SELECT 1 FROM workflow_runs"
    " WHERE handler > jobs.group_id || ' ' || jobs.name || ' '"
    " AND handler < jobs.group_id || ' ' || jobs.name || '!'))"
)
"""Whether a job is a workflow run. One that has not begun is recognized by its queue and name."""


def _contains(whole: str, part: str) -> str:
    """Return SQL that looks for one text in another."""
    return (
        f"CASE WHEN octet_length({part}) <= {SHORT_TEXT_BYTES} THEN instr({whole}, {part})"
        f" WHEN octet_length({whole}) >= octet_length({part})"
        f" THEN contains(CAST({whole} AS BLOB), CAST({part} AS BLOB)) ELSE false END"
    )


def register_functions(connection: apsw.Connection) -> None:
    """Prepare a connection for conditions."""
    contains: Callable[..., bool] = operator.contains
    connection.create_scalar_function("contains", contains, 2, deterministic=True)


def _bytes_after_length(length_bytes: int) -> str:
    """Return SQL for a msgpack byte string that is the first item of the array `content`.

    Byte 1 is the array's header, and byte 2 the type: c4, c5 or c6 for a big-endian length of 1, 2
    or 4 bytes. The length and the data follow.
    """
    length = "0"
    for position in range(3, 3 + length_bytes):
        # SQLite has no function for the value of a byte, so look up its position among all bytes.
        length = f"({length}) * 256 + instr(:all_bytes, substr(content, {position}, 1)) - 1"
    return f"substr(content, {3 + length_bytes}, {length})"


def _in_details(text: str) -> str:
    details = (
        "lower(concat_ws(char(10), name, order_key, limit_key, unique_key, tenant,"
        " (SELECT group_concat(tag, char(10)) FROM job_tags AS t WHERE t.id = jobs.id),"
        " (SELECT group_concat(error, char(10)) FROM job_failures AS f WHERE f.id = jobs.id)))"
    )
    return f"CAST(jobs.id AS TEXT) = {text} OR {_contains(details, f'lower({text})')}"


def _in_payload(text: str) -> str:
    payload = (
        f"CASE substr(content, 2, 1) WHEN x'c4' THEN {_bytes_after_length(1)}"
        f" WHEN x'c5' THEN {_bytes_after_length(2)} ELSE {_bytes_after_length(4)} END"
    )
    contains = _contains(f"lower({payload})", f"lower({text})")
    return f"(SELECT {contains} FROM job_contents AS c WHERE c.id = jobs.id)"


_FILTERS: Final = {  # the cheap ones first
    "state": "state = :state",
    "from_ms": "submitted_ms >= :from_ms",
    "to_ms": "submitted_ms <= :to_ms",
    "name": "name = :name",
    "key": "order_key = :key",
    "concurrency_key": "limit_key = :concurrency_key",
    "unique_key": "unique_key = :unique_key",
    "tenant": "tenant = :tenant",
    "tag": "id IN (SELECT id FROM job_tags WHERE tag = :tag)",
    "runs": f":runs = {IS_RUN}",
    "error": f"id IN (SELECT f.id FROM job_failures AS f WHERE {_contains('error', ':error')})",
    "search": _in_details(":search"),
    "text": " OR ".join(
        [
            _in_details(":text"),
            _in_payload(":text"),
            f"(:quoted != :text AND {_in_payload(':quoted')})",
            f"(:ascii != :quoted AND {_in_payload(':ascii')})",
            f"(:compact != :text AND {_in_payload(':compact')})",
        ]
    ),
}
_CONTENT_FILTERS: Final = {
    "key": "false",
    "concurrency_key": "false",
    "unique_key": "false",
    "tenant": "false",
    "tag": "false",
    "error": "false",
    "search": "CAST(id AS TEXT) = :search OR instr(lower(name), lower(:search))",
    "text": "CAST(id AS TEXT) = :text OR instr(lower(name), lower(:text))",
}
"""The filters that read fields which may be redacted, and their conditions for such a job."""
_CHOICES: Final = {"state": (*NAMES, WAITING), "order": ("oldest", "newest")}


class SqlCondition(NamedTuple):
    """An SQL expression and its named parameters."""

    sql: str
    values: dict[str, Any]


def condition_of(filters: dict[str, Any], *, is_restricted: bool) -> SqlCondition | Rejection:
    """Combine all filters. For a restricted caller, the connection must have the function
    `may_read_content(group_id, id)`."""
    for name, value in filters.items():
        if problem := _problem_of(name, value):
            return malformed(problem)
    clauses = ["true"]
    for name, clause in _FILTERS.items():
        if name not in filters:
            continue
        if is_restricted and name in _CONTENT_FILTERS:
            clauses.append(
                f"CASE WHEN {_CONTENT_FILTERS[name]} THEN true"
                f" WHEN {clause} THEN may_read_content(group_id, id) END"
            )
        else:
            clauses.append(f"({clause})")
    values = dict(filters)
    if filters.get("state") == WAITING:
        values["state"] = SCHEDULED
        clauses.insert(0, IS_SUSPENDED)
    elif "state" in filters:
        values["state"] = NAMES.index(filters["state"])
    if "text" in filters:
        values["all_bytes"] = bytes(range(256))
        values.update(_json_spellings(filters["text"]))
    return SqlCondition(" AND ".join(clauses), values)


def _json_spellings(text: str) -> dict[str, str]:
    """Return the other ways in which a JSON payload may contain the text."""
    return {
        "quoted": json.dumps(text, ensure_ascii=False)[1:-1],
        "ascii": json.dumps(text)[1:-1],  # many encoders write ü as \u00fc
        "compact": text.replace('": ', '":'),  # the dashboard shows a space after each name
    }


def _problem_of(name: str, value: Any) -> str | None:
    if name in _CHOICES:
        choices = _CHOICES[name]
        if value in choices:
            return None
        return f"{name}: expected one of {', '.join(choices)}{did_you_mean(value, choices)}"
    if name not in _FILTERS:
        known = (*_FILTERS, "order")
        return f"the filters are {', '.join(known)}{did_you_mean(name, known)}"
    if name.endswith("_ms"):
        return None if is_count(value) else f"{name}: expected milliseconds since 1970"
    if name == "runs":
        return None if isinstance(value, bool) else "runs: expected true or false"
    return None if isinstance(value, str) else f"{name}: expected a string"
