"""Compare the CPU time of a claim with 1,000 waiting jobs and with a million.

    ./dev bench claim [JOBS]

Each tenant has 100 jobs and a rate, so a million jobs have 10,000 tenants. All tenants have used up
their rate, and each round frees ten tokens. The state machines are in files, and take turns.
"""

import json
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time
from typing import Any

from cluster.core.machine import operations
from tests.harness.entries import Driver

JOBS_PER_TENANT = 100
BATCH = 10
ROUND_MS = 1_000
ROUNDS = 300


class Backlog:
    """A queue with a constant number of waiting jobs."""

    def __init__(self, path: Path, jobs: int) -> None:
        self.claim_s: list[float] = []
        self.timer_s: list[float] = []
        self._driver = Driver(path, commits_each=False)
        self._batches = jobs // JOBS_PER_TENANT // BATCH
        self._driver.do("queue.define", "q", {"keep_ms": 86_400_000})
        self._driver.do("group.join", "job.q", "w", 3_600_000)
        for batch in range(self._batches):
            self._driver.wall_ms += ROUND_MS
            self._submit(batch, 2)
            self._complete(self._claim())
        self._copy_held_jobs()
        self._driver.machine.commit()
        self._driver.connection.wal_checkpoint()

    def measure(self, number: int) -> None:
        self._driver.wall_ms += ROUND_MS
        began = process_time()
        self._driver.do("job.due", self._driver.wall_ms)
        admitted = process_time()
        lease = self._claim()
        self.claim_s.append(process_time() - admitted)
        self.timer_s.append(admitted - began)
        self._complete(lease)
        self._submit(number % self._batches, 1)

    def _copy_held_jobs(self) -> None:
        """Fill each tenant's line with copies of its held job. Submitting them takes minutes."""
        execute = self._driver.connection.execute
        held = json.dumps([row[0] for row in execute("SELECT id FROM jobs WHERE held_by NOT NULL")])
        for table in ("jobs", "job_contents", "job_rates", "job_ready_times"):
            columns = execute("SELECT name FROM pragma_table_info(?) WHERE cid", (table,))
            self._driver.connection.executemany(
                f"INSERT INTO {table} SELECT id + ?, {', '.join(name for (name,) in columns)}"
                f" FROM {table} WHERE id IN (SELECT value FROM json_each(?))",
                [(copy << 24, held) for copy in range(1, JOBS_PER_TENANT)],
            )
        waiting = execute("SELECT count(*) FROM jobs WHERE held_by NOT NULL").get
        assert waiting == self._batches * BATCH * JOBS_PER_TENANT

    def _submit(self, batch: int, jobs_each: int) -> None:
        submissions = []
        for tenant in range(batch * BATCH, (batch + 1) * BATCH):
            options = {"tenant": str(tenant), "rate_jobs": 1, "rate_ms": self._batches * ROUND_MS}
            arguments = ["q", "send", b"{}", None, None, options]
            submissions.append(operations.pack(0, 0, "job.submit", arguments))
        self._driver.entry(*submissions * jobs_each)
        self._driver.machine.commit()
        self._driver.entries.clear()

    def _claim(self) -> Any:
        return self._driver.do("group.fetch", "job.q", "w", 2 * BATCH, 1 << 20)

    def _complete(self, lease: Any) -> None:
        token, _, jobs = lease
        assert len(jobs) == BATCH
        answers = [[job_id, token, "ack", None] for job_id, _ in jobs]
        assert self._driver.do("group.settle", "job.q", "w", answers, []) == []


def main(jobs: int = 1_000_000) -> None:
    with TemporaryDirectory() as folder:
        small, large = Backlog(Path(folder, "small"), 1_000), Backlog(Path(folder, "large"), jobs)
        for number in range(ROUNDS):
            small.measure(number)
            large.measure(number)
    for name, few_s, many_s in (
        ("claim", median(small.claim_s), median(large.claim_s)),
        ("timer", median(small.timer_s), median(large.timer_s)),
    ):
        print(
            f"{name} of {BATCH} jobs: {few_s * 1e6:.0f} us with 1,000 waiting,"
            f" {many_s * 1e6:.0f} us with {jobs:,}: {many_s / few_s:.2f} times"
        )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
