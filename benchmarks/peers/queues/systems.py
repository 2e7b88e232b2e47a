"""The job queues to measure.

Each uses the settings that its documentation recommends for many short jobs, except any that could
lose a job.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from benchmarks.peers.queues.servers import PostgresServer, RedisServer


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """A job queue. Its programs are in programs/."""

    name: str
    title: str
    server: type[RedisServer | PostgresServer]
    worker_options: tuple[str, ...] = ()
    workers: int = 2  # that together run jobs in two processes


SYSTEMS: Mapping[str, System] = {
    system.name: system
    for system in (
        System(
            name="rq",
            title="RQ",
            server=RedisServer,
        ),
        System(
            name="celery",
            title="Celery",
            server=RedisServer,
            # It may prefetch the whole backlog, so that its limit does not slow it down.
            worker_options=("--pool=prefork", "--concurrency=2", "--prefetch-multiplier=5000"),
            workers=1,
        ),
        System(
            name="procrastinate",
            title="procrastinate",
            server=PostgresServer,
        ),
    )
}
