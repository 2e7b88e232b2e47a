"""A job queue with one worker in a state machine."""

from typing import Any

from cluster.core.machine import operations
from pubsub.jobs import listing
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

GROUP = "job.mail"
WORKER = "w1"


class Queue:
    """The queue "mail" with one worker, and shortcuts for its operations."""

    def __init__(self, version: int = operations.VERSION, /, **options: Any) -> None:
        self.driver = Driver(version=version)
        assert self.driver.do("queue.define", "mail", options) is True
        self.join(WORKER)
        self.tokens: dict[int, int] = {}

    def join(self, worker: str) -> None:
        assert isinstance(self.driver.do("group.join", GROUP, worker, 3_600_000), int)

    def submit(self, payload: bytes = b"x", **options: Any) -> int:
        job_id, _ = self.try_submit(payload, **options)
        return int(job_id)

    def try_submit(self, payload: bytes = b"x", **options: Any) -> Any:
        return self.driver.do("job.submit", "mail", "send", payload, None, None, options)

    def claim(self, count: int = 1, worker: str = WORKER) -> list[int]:
        token, _, leased = self.driver.do("group.fetch", GROUP, worker, count, 1 << 20)
        claimed = [job_id for job_id, _ in leased]
        self.tokens |= dict.fromkeys(claimed, token)
        return claimed

    def settle(self, job_id: int, verdict: str, argument: Any = None, worker: str = WORKER) -> Any:
        items = [[job_id, self.tokens[job_id], verdict, argument]]
        return self.driver.do("group.settle", GROUP, worker, items, [])

    def run(self, count: int = 1) -> list[int]:
        """Claim and complete up to `count` jobs."""
        claimed = self.claim(count)
        for job_id in claimed:
            assert self.settle(job_id, "ack") == []
        return claimed

    def later(self, ms: int) -> None:
        """Advance time and run the leader's timers."""
        self.driver.wall_ms += ms
        self.driver.elapsed_ms += ms
        self.driver.do("lease.expire", self.driver.elapsed_ms)
        self.driver.do("job.due", self.driver.wall_ms)

    def state(self, job_id: int) -> str:
        return str(self.show(job_id)["state"])

    def show(self, job_id: int) -> dict[str, Any]:
        found = listing.show(self.driver.connection, "mail", job_id)
        assert not isinstance(found, Rejection), found
        return found

    def topics(self) -> list[str]:
        return [event.topic.removeprefix("hooks.job.") for event in self.driver.events()]
