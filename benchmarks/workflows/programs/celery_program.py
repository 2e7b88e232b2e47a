"""Celery chords, with Redis as the broker and the result backend."""

import subprocess
import sys

from celery import Celery, chord
from commands import serve

app = Celery(
    "bench", broker=f"redis+socket://{sys.argv[1]}", backend=f"redis+socket://{sys.argv[1]}"
)
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=0)


@app.task(name="empty")
def empty(number: int) -> int:
    return 1


@app.task(name="join")
def join(results: list[int]) -> int:
    return sum(results)


if sys.argv[2:] == ["work"]:
    quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "-l", "ERROR"]
    app.worker_main(["--quiet", "worker", "--pool", "solo", *quiet])
else:
    subprocess.Popen(
        [sys.executable, "-Wignore", *sys.argv, "work"], stdin=subprocess.DEVNULL, stdout=sys.stderr
    )
    serve(None, fan_out=lambda count: chord([empty.s(n) for n in range(count)])(join.s()).get())
