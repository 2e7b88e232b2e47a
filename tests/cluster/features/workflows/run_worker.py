"""Act as the worker of a run, directly on a state machine."""

from typing import Any

from tests.cluster.features.workflows.journal_state import select
from tests.harness.entries import Driver
from tremula.jobs.states import NAMES
from tremula.limits.events import REDELIVERY_DELAY_MS_MAX


class Worker:
    """Sends the operations of one run."""

    def __init__(self, driver: Driver, payload: bytes = b"", headers: Any = None) -> None:
        self.driver = driver
        self.id, _ = driver.do("job.submit", "q", "flow", payload, None, headers)
        if not select(driver, "count(*) FROM competing_leases"):  # joining again releases them
            driver.do("group.join", "job.q", "w", 3_600_000)
        self.claim()

    def claim(self) -> None:
        self.token, _, ((job_id, _, *self.begun),) = self.driver.do(
            "group.fetch", "job.q", "w", 1, 1
        )
        assert job_id == self.id
        if not self.begun:
            self.do("begin")

    def do(self, name: str, *args: Any) -> Any:
        return self.driver.do(f"workflow.{name}", "job.q", self.id, self.token, *args)

    def step(self, name: str, *outcome: Any) -> Any:
        return self.do(
            "step", [[self.id, [["publish", ["did", name, b""]]]]], name, False, 0, *outcome
        )

    def wait(self, pattern: str, key: str | None = None, timeout_ms: int | None = None) -> Any:
        return self.do("wait", pattern, [["event", pattern, key, self.id, None]], timeout_ms)

    def spawn(self, count: int, payload: bytes = b"") -> Any:
        jobs = [["job.submit", ["kids", "kid", payload, None, None, None]]] * count
        return self.do("spawn", [[self.id, jobs]], "kids", 0, count)

    def signal(self, payload: bytes = b"") -> Any:
        return self.driver.do("workflow.signal", "q", "s", payload, None, None, self.id)

    def settle(self, verdict: str = "later", argument: Any = REDELIVERY_DELAY_MS_MAX) -> None:
        item = [self.id, self.token, verdict, argument]
        assert self.driver.do("group.settle", "job.q", "w", [item], []) == []

    @property
    def state(self) -> str:
        return NAMES[select(self.driver, f"state FROM jobs WHERE id = {self.id}")]
