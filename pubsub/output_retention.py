"""The retention rule of the jobs' live output, which the first such event creates.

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
    revision INTEGER NOT NULL
) STRICT;
"""


def tail(connection: apsw.Connection) -> int:
    """Return the revision of the newest output event, or 0."""
    return int(connection.execute("SELECT revision FROM job_output_tail").get or 0)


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
    # All earlier output is gone, so the rule can skip to this entry.
    execute(
        "INSERT INTO retention_rules VALUES(?1, ?2, NULL, NULL, ?3, ?3, 0, 0)"
        " ON CONFLICT DO UPDATE SET gone_to = ?3, counted_to = ?3, events = 0, bytes = 0",
        (OUTPUT_TOPIC, OUTPUT_KEEP_MS, apply.base_revision),
    )
    execute("INSERT OR REPLACE INTO job_output_tail VALUES(0, ?)", (apply.revision,))
