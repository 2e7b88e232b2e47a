"""The digest of each run's first input, which tells a repeated start from a reused id.

A run's payload cannot do that, because a restart replaces it and trimming deletes it.
"""

from typing import Final

from pubsub.apply import Apply
from tremula.jobs.unique_keys import derive_key

SINCE: Final = 17  # entry version
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS run_inputs(
    id INTEGER PRIMARY KEY,          -- of the run's job
    digest TEXT NOT NULL             -- equal for all notations of a JSON object or array
) STRICT;
CREATE TRIGGER IF NOT EXISTS run_inputs_deleted AFTER DELETE ON jobs BEGIN
    DELETE FROM run_inputs WHERE id = old.id;
END;
"""


def record(apply: Apply, job_id: int, payload: bytes) -> None:
    apply.connection.execute(
        "INSERT INTO run_inputs VALUES(?, ?)", (job_id, derive_key("", payload))
    )


def differs(apply: Apply, job_id: int, payload: bytes) -> bool:
    """Return whether a run is known to have started with another input."""
    digest = apply.connection.execute("SELECT digest FROM run_inputs WHERE id = ?", (job_id,)).get
    return digest is not None and digest != derive_key("", payload)
