"""The progress of one `Queue.claim`, in which a worker leases jobs."""

from pubsub.group_state.competing_tables import PendingFields
from pubsub.group_state.worker_limits import WorkerLimits


class Claims:
    """The jobs that one fetch has claimed, and its remaining budget."""

    __slots__ = ("bytes_left", "events", "is_outdated", "jobs_left", "rows_max", "worker")

    def __init__(self, jobs_left: int, bytes_max: int, worker: WorkerLimits) -> None:
        self.worker = worker
        self.events: list[PendingFields] = []
        self.jobs_left = jobs_left
        self.bytes_left = bytes_max
        self.rows_max = jobs_left  # read by one query
        self.is_outdated = False  # a job woke, and may be ahead of the rows that were read

    def add(self, event: PendingFields) -> None:
        self.events.append(event)
        self.jobs_left -= 1
        _, _, size_bytes, _ = event
        self.bytes_left -= size_bytes
