"""A worker for proofs with jobs: hashes the files that they name, and writes down what it did.

A line is `id pid word`, appended by one write: lines of all workers stand whole, in order.
"""

import os
import sys
from hashlib import sha256
from pathlib import Path

from cluster.client.job_worker import Stopped
from cluster.errors import Fenced, TremulaError
from tremula import Job, open_client, publish

QUEUE = "proof"
HASHED = "proof.hashed"
BEGUN, REFUSED, UNSURE, STOPPED = "begun", "refused", "unsure", "stopped"
CONCURRENCY = 16


def run(job: Job) -> None:
    """One job. Stopped can be raised anywhere in it, and is written down wherever it is."""
    try:
        _note(job, BEGUN)
        _hash(job)
    except Stopped:
        _note(job, STOPPED)
        raise


def _hash(job: Job) -> None:
    """The event of the job has its id as the key, and says which process it was."""
    digest = sha256(Path(job.payload()).read_bytes()).hexdigest()
    told = publish(HASHED, digest, key=str(job.id), headers={"pid": str(os.getpid())})
    try:
        job.complete(digest, [told])
    except TremulaError as error:  # the attempt is over, whether or not the cluster has its end
        _note(job, REFUSED if isinstance(error, Fenced) else UNSURE)


def _note(job: Job, word: str) -> None:
    os.write(_FILE, f"{job.id} {os.getpid()} {word}\n".encode())


if __name__ == "__main__":
    _FILE = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    with open_client(os.environ["TREMULA_ENDPOINTS"]) as client:
        client.work(QUEUE, run, concurrency=CONCURRENCY)
