"""The application that every place loads. As a program, it runs its own jobs and hooks."""

from tests.conformance import functions
from tests.conformance.functions import *  # noqa: F403
from tests.conformance.typed_jobs import *  # noqa: F403
from tests.conformance.writers import *  # noqa: F403
from tremula import hook_middleware, job_middleware, on_startup, open_client

job_middleware(functions.middleware)
hook_middleware(functions.middleware)


@on_startup
def start() -> None:
    functions.STARTED.append("started")


if __name__ == "__main__":
    jobs = [each for each in list(globals().values()) if hasattr(each, "using")]
    with open_client() as client, client.hook_worker(functions):
        client.work("typed", jobs, concurrency=4)
