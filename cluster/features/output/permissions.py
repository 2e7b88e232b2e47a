"""The grants for reading a job's live output, which are those for reading its result.

That is `jobs.read` for its queue, and the grant for the event that the job came from, if any.
"""

from collections.abc import Mapping
from typing import Any, Final

import apsw

from cluster.core.access.arguments import Args
from cluster.core.access.event_permissions import needs_for_output, needs_for_topic
from cluster.core.access.rules import AccessRules, Needs, Quote
from cluster.core.machine.access.grants import Need
from tremula.events.output import OutputData
from tremula.events.topics import OUTPUT_TOPIC


def _follow(args: Args, connection: apsw.Connection) -> Needs:
    return needs_for_output(str(args.id), connection)  # apply rejects an unknown job


def _needs_for_event(fields: Mapping[str, Any]) -> Needs:
    yield Need("jobs.read", fields["queue"])
    if fields["origin_topic"] is not None:
        yield from needs_for_topic(fields["origin_topic"], fields["origin_key"])


_QUOTE: Final = Quote(
    " ".join(OutputData._fields), "step data origin_topic origin_key", _needs_for_event
)
RULES: Final = AccessRules(needs={"followed job": _follow}, quotes={OUTPUT_TOPIC: _QUOTE})
