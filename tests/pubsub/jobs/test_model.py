"""Under any sequence of operations, jobs keep their invariants and eventually finish."""

from itertools import product
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from docs.tools.job_transitions import TRANSITIONS
from tests.harness.entries import Driver
from tremula.jobs.states import DEAD, HELD, NAMES, READY, RUNNING, SCHEDULED

QUEUES = ("q", "p")
WORKERS = ("w1", "w2")
LEASE_MS = 2_000
KEYS = st.sampled_from([None, "a", "b"])
LIMITS = {"a": 1, "b": 2}
EDGES = {(each.before, each.after) for each in TRANSITIONS}
ENDED = {state for state in range(len(NAMES)) if state > RUNNING}


def _closure() -> set[tuple[int | None, int]]:
    """Return the transitive closure of the transitions, because one operation may take several."""
    pairs = set(EDGES)
    while more := {(a, d) for a, b in pairs for c, d in pairs if b == c} - pairs:
        pairs |= more
    return pairs


REACHABLE = _closure()


class Jobs(RuleBasedStateMachine):
    """Two queues with two workers, and jobs of all kinds."""

    @initialize()
    def begin(self) -> None:
        self.driver = Driver()
        options = {"lease_ms": LEASE_MS, "max_attempts": 3, "backoff_ms": [500], "keep_ms": 5_000}
        for queue in QUEUES:
            self.driver.do("queue.define", queue, options)
            for worker in WORKERS:
                self.driver.do("group.join", f"job.{queue}", worker, 3_600_000)
        rows = self.driver.connection.execute("SELECT id FROM consumer_groups ORDER BY id")
        self.groups = [group_id for (group_id,) in rows]
        self.before: dict[int, int] = {}
        self.leased: dict[int, tuple[str, str, int]] = {}
        self.submitted = 0

    @rule(
        queue=st.sampled_from(QUEUES), key=KEYS, limit_key=KEYS, unique=KEYS, tenant=KEYS,
        delay_ms=st.sampled_from([0, 0, 700]), priority=st.sampled_from(["high", "normal", "low"]),
        if_exists=st.sampled_from(["return", "refuse", "replace", "reschedule", "cancel"]),
    )  # fmt: skip
    def submit(self, queue: str, **given: Any) -> None:
        limit_key, unique = given.pop("limit_key"), given.pop("unique")
        options = {name: value for name, value in given.items() if value is not None}
        if limit_key:
            options |= {"concurrency_key": limit_key, "concurrency": LIMITS[limit_key]}
        if unique:
            options["unique_key"] = unique
        else:
            del options["if_exists"]
        self.driver.do("job.submit", queue, "name", b"x", None, None, options)

    @rule(queue=st.sampled_from(QUEUES), worker=st.sampled_from(WORKERS), count=st.integers(1, 4))
    def claim(self, queue: str, worker: str, count: int) -> None:
        token, _, leased = self.driver.do("group.fetch", f"job.{queue}", worker, count, 1 << 20)
        self.leased |= {job_id: (f"job.{queue}", worker, token) for job_id, _ in leased}

    @rule(data=st.data(), verdict=st.sampled_from(["ack", "ack", "nack", "later", "dead"]))
    def answer(self, data: st.DataObject, verdict: str) -> None:
        """Settle a job under a current or expired lease."""
        if self.leased:
            job_id = data.draw(st.sampled_from(sorted(self.leased)))
            self.settle(job_id, verdict)

    @rule(data=st.data(), name=st.sampled_from(["cancel", "retry", "change"]))
    def change(self, data: st.DataObject, name: str) -> None:
        """Cancel, retry or change a job, as an operator would."""
        known = sorted(self.states())
        if known:
            job_id = data.draw(st.sampled_from(known))
            more = {"cancel": [1_000], "change": [{"priority": "low", "delay_ms": 300}]}
            for queue in QUEUES:  # it is in one of them
                self.driver.do(f"job.{name}", queue, [job_id], *more.get(name, []))

    @rule(data=st.data(), back=st.booleans())
    def move(self, data: st.DataObject, back: bool) -> None:
        """Move some jobs to the other queue."""
        known = sorted(self.states())
        if known:
            chosen = data.draw(st.lists(st.sampled_from(known), max_size=4))
            queue, other = QUEUES[::-1] if back else QUEUES
            self.driver.do("job.move", queue, chosen, other)

    @rule(ms=st.sampled_from([100, 600, LEASE_MS, 6_000]))
    def wait(self, ms: int) -> None:
        """Advance time and run the timers."""
        self.driver.wall_ms += ms
        self.driver.elapsed_ms += ms
        while self.driver.do("lease.expire", self.driver.elapsed_ms):
            pass
        while self.driver.do("job.due", self.driver.wall_ms):
            pass

    @rule(worker=st.sampled_from(WORKERS))
    def leave(self, worker: str) -> None:
        """Let a worker leave gracefully and rejoin."""
        self.driver.do("group.leave", worker)
        for queue in QUEUES:
            self.driver.do("group.join", f"job.{queue}", worker, 3_600_000)

    @invariant()
    def transitions_are_valid(self) -> None:
        """Check that every state change follows the transition table."""
        now = self.states()
        for job_id, state in now.items():
            before = self.before.get(job_id)
            assert before == state or (before, state) in REACHABLE, (before, state)
        assert all(self.before[gone] in ENDED for gone in self.before.keys() - now.keys())
        self.before = now

    @invariant()
    def key_limits_hold(self) -> None:
        """Check that an order key has at most one started job, and that concurrency limits hold."""
        for group_id in self.groups:
            rows = self.driver.connection.execute(
                "SELECT order_key, limit_key, state, leads FROM jobs WHERE state < 4"
                " AND group_id = ?",
                (group_id,),
            ).fetchall()
            for key in ("a", "b"):
                assert sum(row[0] == key and row[3] for row in rows) <= 1
                assert sum(row[1] == key and row[2] == RUNNING for row in rows) <= LIMITS[key]

    @invariant()
    def held_jobs_have_a_blocker(self) -> None:
        """Check that each held job has a blocker, or that another job of its key is ready."""
        for group_id in self.groups:
            self._check_held(group_id)

    def _check_held(self, group_id: int) -> None:
        rows = self.driver.connection.execute(
            "SELECT order_key, limit_key, state, leads, held_by FROM jobs WHERE state < 4"
            " AND group_id = ?",
            (group_id,),
        ).fetchall()
        for held_by in dict.fromkeys(row[4] for row in rows if row[4] is not None):
            at = "=#".index(held_by[0])
            others = [row for row in rows if row[at] == held_by[1:]]
            blockers = [row for row in others if (row[2] == RUNNING if at else row[3])]
            limit = LIMITS[held_by[1:]] if at else 1
            assert len(blockers) == limit or any(row[2] == READY for row in others), held_by

    @invariant()
    def counts_are_right(self) -> None:
        """Check that the stored counters match the rows."""
        for group_id in self.groups:
            self._check_counts(group_id)

    def _check_counts(self, group_id: int) -> None:
        def get(query: str) -> Any:
            return self.driver.connection.execute(query, (group_id,)).get

        rows = self.driver.connection.execute(
            "SELECT state FROM jobs WHERE group_id = ?", (group_id,)
        )
        states = [state for (state,) in rows]
        jobs, size, ended = get("SELECT jobs, bytes, ended FROM job_queues WHERE group_id = ?")
        assert (jobs, ended) == (len(states), sum(s in ENDED and s != DEAD for s in states))
        contents = "SELECT sum(length(content)) FROM job_contents AS c JOIN jobs USING(id)"
        assert size == (get(f"{contents} WHERE group_id = ?") or 0)
        in_flight = get("SELECT in_flight FROM competing_groups WHERE group_id = ?")
        assert in_flight == states.count(RUNNING)
        assert get("SELECT dead_held FROM consumer_groups WHERE id = ?") == states.count(DEAD)
        letters = get("SELECT count(*) FROM dead_letters WHERE group_id = ?")
        assert letters == states.count(DEAD)

    def teardown(self) -> None:
        """Check that all jobs finish once the workers ack everything."""
        if not hasattr(self, "driver"):
            return
        for _ in range(200):
            self.wait(LEASE_MS)
            for queue, worker in product(QUEUES, WORKERS):
                self.claim(queue, worker, 4)
            for job_id in list(self.leased):
                self.settle(job_id, "ack")
            if all(state in ENDED for state in self.states().values()):
                return
        raise AssertionError({i: NAMES[s] for i, s in self.states().items() if s not in ENDED})

    def settle(self, job_id: int, verdict: str) -> None:
        """Settle a job as the worker that leased it."""
        group, worker, token = self.leased.pop(job_id)
        argument = {"later": 400, "dead": "no use"}.get(verdict)
        rejections = self.driver.do(
            "group.settle", group, worker, [[job_id, token, verdict, argument]], []
        )
        assert all(code in ("fenced", "cancelled") for _, code, _ in rejections)

    def states(self) -> dict[int, int]:
        """Return each job's state by id."""
        return dict(self.driver.connection.execute("SELECT id, state FROM jobs").fetchall())


assert {SCHEDULED, HELD} <= {way.after for way in TRANSITIONS}
Jobs.TestCase.settings = settings(stateful_step_count=50, deadline=None)
test_jobs_keep_to_the_rules = pytest.mark.slow(Jobs.TestCase)
