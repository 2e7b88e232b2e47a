"""A worker that hashes the file named by each job. Only the tests of release 0.8 run it.

Each record is a line `id pid word`, appended in one write so that workers' lines never interleave.
"""

import os
import sys
from hashlib import sha256
from pathlib import Path

from tremula import Job, open_client, publish
from tremula.client.api.jobs.work.worker import Stopped
from tremula.errors import Fenced, TremulaError

QUEUE = "proof"
HASHED = "proof.hashed"
BEGUN, REFUSED, UNSURE, STOPPED = "begun", "refused", "unsure", "stopped"
CONCURRENCY = 16


def run(job: Job) -> None:
    """Run one job, and record `Stopped` wherever it is raised."""
    try:
        _record(job, BEGUN)
        _hash(job)
    except Stopped:
        _record(job, STOPPED)
        raise


def _hash(job: Job) -> None:
    """Complete the job with an event that has the job id as its key and the pid as a header."""
    digest = sha256(Path(job.payload()).read_bytes()).hexdigest()
    effect = publish(HASHED, digest, key=str(job.id), headers={"pid": str(os.getpid())})
    try:
        job.complete(digest, [effect])
    except TremulaError as error:  # the attempt is over, even if its outcome was not recorded
        _record(job, REFUSED if isinstance(error, Fenced) else UNSURE)


def _record(job: Job, status: str) -> None:
    os.write(_FILE, f"{job.id} {os.getpid()} {status}\n".encode())


if __name__ == "__main__":
    _FILE = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    with open_client(os.environ["TREMULA_ENDPOINTS"]) as client:
        client.work(QUEUE, run, concurrency=CONCURRENCY)
