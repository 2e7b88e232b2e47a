"""RQ on Redis."""

from program import PAYLOAD, batches, no_op, serve_commands
from redis import Redis
from rq import Queue, SimpleWorker


def work(socket: str) -> None:
    """Run SimpleWorker, which does not fork per job. RQ's docs say it is six times as fast."""
    connection = Redis(unix_socket_path=socket)
    worker = SimpleWorker(["bench"], connection=connection, log_job_description=False)
    worker.work(logging_level="WARNING")


def submit(socket: str) -> None:
    """Submit each batch of jobs in one pipeline."""
    queue = Queue("bench", connection=Redis(unix_socket_path=socket))
    job = Queue.prepare_data(no_op, (PAYLOAD,), result_ttl=0)

    def enqueue(count: int) -> None:
        if count == 1:
            queue.enqueue(no_op, PAYLOAD, result_ttl=0)
            return
        for size in batches(count):
            queue.enqueue_many([job] * size)

    def unfinished() -> int:
        return queue.count + queue.started_job_registry.get_job_count(cleanup=False)

    serve_commands(enqueue, unfinished)
