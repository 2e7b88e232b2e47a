"""Mark the submissions of Python clients before release 0.6; see pubsub/jobs/no_defaults.py."""

from cluster.core.machine.nesting import contents
from pubsub.jobs import no_defaults
from tremula.requests import REQUESTS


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
