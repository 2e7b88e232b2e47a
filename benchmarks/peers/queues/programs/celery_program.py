"""Celery on Redis."""

import program
from celery import Celery
from redis import Redis

app = Celery("bench")
app.conf.update(
    task_acks_late=True,
    task_ignore_result=True,
    broker_connection_retry_on_startup=True,
)
no_op = app.task(name="no_op")(program.no_op)


def work(socket: str, *options: str) -> None:
    app.conf.broker_url = f"redis+socket://{socket}"
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "-l", "ERROR"]
    app.worker_main(["worker", *quiet, *options])


def submit(socket: str) -> None:
    """Submit one message at a time, because Celery has no batch call."""
    app.conf.broker_url = f"redis+socket://{socket}"
    redis = Redis(unix_socket_path=socket)

    def send(count: int) -> None:
        with app.producer_pool.acquire(block=True) as producer:
            for _ in range(count):
                no_op.apply_async((program.PAYLOAD,), producer=producer)

    program.serve_commands(send, lambda: redis.llen("celery") + redis.hlen("unacked"))
