"""The retention rule of the jobs' live output.

Unless an operator has set one, the first such event creates a *default* rule. That is stored and
applied like any other, but it is not listed, because merely following a job can cause it. It is
deleted with the last event of output.

A rule reads all of the log as it ages. This one reads only the stretches that have output, so that
a cluster which once had some does not pay for it for ever. The *tail* is its newest event.
"""

from typing import Final

import apsw

from pubsub.apply import Apply
from tremula.events.topics import OUTPUT_TOPIC
from tremula.limits.output import OUTPUT_KEEP_MS

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS job_output_tail(
    id INTEGER PRIMARY KEY CHECK (id = 0),
    revision INTEGER NOT NULL,
    has_default_rule INTEGER NOT NULL
) STRICT;
"""


def tail(connection: apsw.Connection) -> int:
    """Return the revision of the newest output event, or 0."""
    return int(connection.execute("SELECT revision FROM job_output_tail").get or 0)


def is_default(connection: apsw.Connection, pattern: object) -> bool:
    """Return whether this is the pattern of the default rule, and no operator has set it."""
    query = "SELECT has_default_rule FROM job_output_tail"
    return pattern == OUTPUT_TOPIC and bool(connection.execute(query).get)


def set_default(connection: apsw.Connection, has_default_rule: bool) -> None:
    """Record whether the rule is the default one."""
    connection.execute("UPDATE job_output_tail SET has_default_rule = ?", (has_default_rule,))


def delete_unused_default(connection: apsw.Connection) -> None:
    """Delete the default rule if it has removed all output."""
    connection.execute(
        "DELETE FROM retention_rules WHERE pattern = ?"
        " AND gone_to >= (SELECT revision FROM job_output_tail WHERE has_default_rule)",
        (OUTPUT_TOPIC,),
    )
    if connection.changes():
        connection.execute("DELETE FROM job_output_tail")


def note_event(apply: Apply) -> None:
    """Note that the newest event is output. Hot path."""
    execute = apply.connection.execute
    execute(
        "UPDATE job_output_tail SET revision = ?"
        " WHERE revision > (SELECT gone_to FROM retention_rules WHERE pattern = ?)",
        (apply.revision, OUTPUT_TOPIC),
    )
    if apply.connection.changes():
        return
    execute(
        "INSERT INTO job_output_tail"
        " VALUES(0, ?1, NOT EXISTS(SELECT 1 FROM retention_rules WHERE pattern = ?2))"
        " ON CONFLICT DO UPDATE SET revision = ?1",
        (apply.revision, OUTPUT_TOPIC),
    )
    # All earlier output is gone, so the rule can skip to this entry.
    execute(
        "INSERT INTO retention_rules VALUES(?1, ?2, NULL, NULL, ?3, ?3, 0, 0)"
        " ON CONFLICT DO UPDATE SET gone_to = ?3, counted_to = ?3, events = 0, bytes = 0",
        (OUTPUT_TOPIC, OUTPUT_KEEP_MS, apply.base_revision),
    )
