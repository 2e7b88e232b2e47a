"""Build the job that a handler in job mode submits for an event."""

from typing import Any

from hooks.attempts.attempt import Attempt
from hooks.attempts.job_submission import submission
from hooks.configuration.handlers import parse_handler
from tests.hooks.workbench import CLUSTER_ID
from tremula.runtime.api.delivery import Delivery

TABLE = {
    "name": "notify", "pattern": ">", "type": "shell", "command": "x", "execution_mode": "job",
}  # fmt: skip


def submitted(delivery: Delivery, coalesced: int = 0, **keys: Any) -> list[Any]:
    """Return the arguments of the `job.submit` operation for a delivery."""
    handler, problems = parse_handler({**TABLE, **keys})
    assert handler is not None, problems
    attempt = Attempt(
        handler=handler,
        deliveries=(delivery,),
        number=1,
        token=1,
        cluster_id=CLUSTER_ID,
        coalesced=coalesced,
    )
    name, arguments = submission(attempt)
    assert name == "job.submit"
    return list(arguments)
