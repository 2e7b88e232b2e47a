"""Recognize the Python clients of release 0.5 and older; see pubsub/jobs/no_defaults.py."""

import re
from typing import Final

from cluster.core.machine.nesting import contents
from pubsub.jobs import no_defaults
from tremula.requests import REQUESTS

_OLDER_CLIENT: Final = re.compile(r"tremula-python/0\.[0-5](\.|$)")


def is_older_submitter(client: object) -> bool:
    """Check the field `client` of a greeting."""
    return isinstance(client, str) and _OLDER_CLIENT.match(client) is not None


def mark_submissions(name: object, args: object) -> None:
    """Mark the submissions of a request in place, wherever it has them."""
    if type(name) is not str or name not in REQUESTS or type(args) is not list:
        return
    row = REQUESTS[name]
    if row.effect:
        args[:] = no_defaults.marked(name, args)
    elif row.nests in ("effects", "request", "schedule"):
        for inner_name, inner_args in contents(row, args):
            mark_submissions(inner_name, inner_args)
