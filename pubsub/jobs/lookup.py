"""Find the jobs that have an id, a key or a tag, in any queue (docs/adr/0105).

Each kind of match has a query that reads an index and returns ids, newest first. `find` merges them
lazily, so a tag that many jobs share costs no more than a rare one.

The indexes of this module have conditions that only its queries repeat. So SQLite cannot choose one
for a statement of apply, which would then step over all finished jobs of a key.
"""

import heapq
import json
import re
from collections.abc import Collection, Generator, Iterator
from contextlib import ExitStack, closing
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

import apsw

from tremula.workflows.entries import GENERATED_ID_PREFIX

NUMBER: Final = "id"  # the one kind of match that reveals nothing of a job's content

# The unique key of a run with an id is NAME/ID.
_HAS_RUN_ID: Final = "instr(unique_key, name || '/') = 1"
SCHEMA: Final = f"""
CREATE INDEX IF NOT EXISTS jobs_with_run_id ON jobs(group_id, name)
    WHERE unique_key NOT NULL AND {_HAS_RUN_ID};
CREATE INDEX IF NOT EXISTS jobs_with_order_key ON jobs(order_key) WHERE order_key != '';
CREATE INDEX IF NOT EXISTS jobs_with_limit_key ON jobs(limit_key) WHERE limit_key != '';
"""

# This steps from each name of a queue to the next, and looks up NAME/ID as a unique key. An index
# of the ids themselves would cost each start a write to a random page.
_WITH_RUN_ID: Final = f"""(
    WITH RECURSIVE workflows(queue, workflow) AS (
        SELECT value, '' FROM json_each(:groups)
        UNION ALL
        SELECT queue, (
            SELECT name FROM jobs INDEXED BY jobs_with_run_id
            WHERE group_id = queue AND name > workflow AND unique_key NOT NULL AND {_HAS_RUN_ID}
            ORDER BY name LIMIT 1
        ) FROM workflows WHERE workflow NOT NULL
    ) SELECT * FROM workflows WHERE workflow != ''
) CROSS JOIN jobs INDEXED BY jobs_by_unique
WHERE group_id = queue AND unique_key = workflow || '/' || :text AND name = workflow"""
_WITH_ORDER_KEY: Final = (
    "jobs INDEXED BY jobs_with_order_key WHERE order_key = :text AND order_key != ''"
)
_WITH_LIMIT_KEY: Final = (
    "jobs INDEXED BY jobs_with_limit_key WHERE limit_key = :text AND limit_key != ''"
)
_WITH_UNIQUE_KEY: Final = (
    "jobs INDEXED BY jobs_by_unique WHERE unique_key = :text"
    " AND group_id IN (SELECT value FROM json_each(:groups))"
)
_WITH_TAG: Final = "job_tags CROSS JOIN jobs USING(id) WHERE tag = :text"
_WITH_NUMBER: Final = "jobs WHERE id = :number"
_WITH_GENERATED_ID: Final = (
    f"{_WITH_NUMBER} AND unique_key IS NULL AND :text IN (:run_id, name || '/' || :run_id)"
)
_NUMBERED: Final = re.compile(f"(?:(?:.+/)?({GENERATED_ID_PREFIX}))?([1-9][0-9]{{0,17}})")


class Match(NamedTuple):
    """A job that has the text."""

    id: int
    group_id: int
    fields: list[str]  # in which it has it


class _Query(NamedTuple):
    field: str
    source: str  # the SQL between FROM and the last AND
    values: dict[str, str | int]


def find(
    connection: apsw.Connection,
    text: str,
    group_ids: Collection[int],
    handlers: Collection[str],
    last_id: int,
) -> Generator[Match]:
    """Yield the jobs of these queues up to an id that have exactly this text, newest first.

    `handlers` submit their events as jobs, whose order key is HANDLER:KEY.
    """
    common: dict[str, str | int] = {"groups": json.dumps(list(group_ids)), "last_id": last_id}
    with ExitStack() as cursors:
        streams = []
        for query in _queries(text, handlers):
            # The plus keeps SQLite from reading each queue in turn.
            cursor = connection.execute(
                f"SELECT id, group_id, '{query.field}' FROM {query.source} AND id <= :last_id"
                " AND +group_id IN (SELECT value FROM json_each(:groups)) ORDER BY id DESC",
                {**common, **query.values},
            )
            streams.append(cursors.enter_context(closing(cursor)))
        merged = heapq.merge(*streams, key=itemgetter(0), reverse=True)
        for (job_id, group_id), rows in groupby(merged, itemgetter(0, 1)):
            yield Match(job_id, group_id, [field for _, _, field in rows])


def _queries(text: str, handlers: Collection[str]) -> Iterator[_Query]:
    if numbered := _NUMBERED.fullmatch(text):
        prefix, digits = numbered.groups()
        if prefix is None:
            yield _Query(NUMBER, _WITH_NUMBER, {"number": int(digits)})
        else:
            values = {"number": int(digits), "text": text, "run_id": prefix + digits}
            yield _Query("run_id", _WITH_GENERATED_ID, values)
    yield _Query("run_id", _WITH_RUN_ID, {"text": text})
    yield _Query("unique_key", _WITH_UNIQUE_KEY, {"text": text})
    yield _Query("key", _WITH_ORDER_KEY, {"text": text})
    for name in handlers:
        source = f"{_WITH_ORDER_KEY} AND name = :name"
        yield _Query("key", source, {"text": f"{name}:{text}", "name": name})
    yield _Query("concurrency_key", _WITH_LIMIT_KEY, {"text": text})
    yield _Query("tag", _WITH_TAG, {"text": text})
