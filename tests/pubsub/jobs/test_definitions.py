"""The definitions that workers register: their options, their lifetime and their limits."""

import json
from itertools import product
from typing import Any

import pytest

from pubsub.jobs import backfill
from tests.pubsub.jobs.mail_queue import GROUP, WORKER, Queue
from tremula import job, submit
from tremula.jobs.defaults import with_defaults
from tremula.jobs.definition import encode_defaults
from tremula.jobs.validation import JOB_OPTIONS, validate_options
from tremula.limits.events import JOBS_BACKFILLED_MAX

OPTIONS: list[dict[str, Any]] = [
    {}, {"key": "k", "tenant": "t"}, {"priority": "high", "tags": ["a"]}, {"delay": "1m"},
    {"at": "2030-01-01"}, {"unique": True}, {"unique": "1h", "if_exists": "refuse"},
    {"unique_key": "u"}, {"debounce": "1s", "debounce_max": "1m"}, {"debounce": "2m"},
    {"rate": "1/s", "rate_key": "r"}, {"concurrency_key": "c", "concurrency": 2},
    {"backoff": "1s", "backoff_max": "1m"}, {"backoff": ["1s", "2s"], "max_attempts": 8},
    {"expires": "1m", "deadline": "1h", "max_age": "1d"},
]  # fmt: skip
REMOVALS = [
    {name: None} for each in OPTIONS for name in each if name not in ("backoff", "max_attempts")
]


def define(queue: Queue, worker: str = WORKER, name: str = "send", **options: Any) -> None:
    queue.join(worker)
    functions = [{"name": name, "options": json.loads(encode_defaults(options))}]
    assert queue.driver.do("job.define", "mail", worker, functions) == {}


def finish_backfill(queue: Queue) -> None:
    while backfill.next_due(queue.driver.connection) is not None:
        assert queue.claim() == []
        queue.later(0)


def in_effect(effect: Any, declared: dict[str, Any]) -> dict[str, Any]:
    _, name, payload, _, _, given = effect.arguments
    options = with_defaults(given or {}, json.loads(encode_defaults(declared)), name, payload)
    assert (
        validate_options(given or {}, JOB_OPTIONS) is validate_options(options, JOB_OPTIONS) is None
    )
    return {name: value for name, value in options.items() if value is not None}


@pytest.mark.slow
def test_a_submission_by_name_equals_one_by_function() -> None:
    """The cluster never makes a submission invalid, and never undoes `using`."""
    for declared, given in product(OPTIONS, OPTIONS + REMOVALS):
        function = job("mail", name="send", **declared)(lambda job: None)
        by_name = in_effect(submit("mail", "send", **given), declared)
        try:
            typed = submit(function.using(**given))
        except ValueError:
            continue
        assert in_effect(typed, declared) == in_effect(typed, {}), (declared, given)
        if given in OPTIONS and not given.keys() & {
            "unique",
            "debounce",
        }:  # the client derives keys
            assert by_name == in_effect(typed, {}), (declared, given)


def test_a_definition_compares_json_by_value() -> None:
    """JSON that could exceed a node's recursion limit is compared as bytes."""
    queue = Queue()
    define(queue, unique=True)
    assert queue.submit(b'{"a": "[", "b": 1}') == queue.submit(b'{"b":1.0,"a":"["}')
    deep = b"[" * 100 + b"]" * 100
    assert queue.submit(deep) == queue.submit(deep) != queue.submit(deep + b" ")


def test_the_newest_running_worker_decides() -> None:
    """A rollback needs no restart, and a function is removed with its last worker."""
    queue = Queue()

    def key() -> str | None:
        return queue.show(queue.submit())["order_key"]

    define(queue, "old", key="1")
    define(queue, "canary", key="2")
    assert key() == "2"
    queue.driver.do("group.leave", "canary", GROUP)
    assert key() == "1"
    define(queue, "new", "*", key="any")
    assert key() == "1"
    queue.driver.do("group.leave", "old", GROUP)
    assert (queue.driver.do("queue.prune", "mail"), key()) == (0, "any")
    queue.driver.do("group.leave", "new", GROUP)
    assert key() == "any"
    assert (queue.driver.do("queue.prune", "mail"), key()) == (1, None)


def test_a_new_limit_does_not_make_a_worker_the_newest() -> None:
    """Otherwise a busy worker would undo a deploy."""
    queue = Queue()
    define(queue, "old", key="1")
    define(queue, "new", key="2")
    function = {"name": "send", "options": {"key": "1"}, "concurrency": 9}
    assert queue.driver.do("job.define", "mail", "old", [function]) == {}
    assert queue.show(queue.submit())["order_key"] == "2"


def test_jobs_from_before_the_first_worker_get_its_options() -> None:
    """None starts until all have them. Their own options stay, even those that look unset."""
    queue = Queue()
    first, second, *_, last = [queue.submit() for _ in range(JOBS_BACKFILLED_MAX + 1)]
    own = queue.submit(key=None, priority="normal", max_attempts=2, tags=[])
    define(queue, key="ledger", priority="high", max_attempts=8, tags=["a"], tenant="t")
    finish_backfill(queue)
    shown = [queue.show(each) for each in (last, own)]
    assert [(each["priority"], each["policy"], each["tags"]) for each in shown] == [
        ("high", {"max_attempts": 8}, ["a"]),
        ("normal", {"max_attempts": 2}, []),
    ]
    assert queue.run(5) == [first, own]
    assert queue.run(5) == [second]


def test_late_times_count_from_the_submission() -> None:
    """So the runs of a schedule do not pile up before the first worker."""
    queue = Queue()
    expired = queue.submit()
    queue.later(120_000)
    first, second = queue.submit(), queue.submit()
    define(queue, delay="1s", expires="1m", rate="1/10s")
    finish_backfill(queue)
    assert queue.run(5) == []
    queue.later(1_000)
    assert (queue.state(expired), queue.run(5)) == ("cancelled", [first])
    queue.later(10_000)
    assert queue.run(5) == [second]


def test_a_deploy_adds_a_key_to_running_jobs_but_cancels_none() -> None:
    """Two of them do not wait for each other when they are retried."""
    queue = Queue(backoff_ms=[0])
    define(queue)
    jobs = [queue.submit() for _ in range(3)]
    assert queue.claim(2) == jobs[:2]
    define(queue, "new", key="k", expires="1ms")
    finish_backfill(queue)
    queue.later(1_000)
    assert queue.claim() == []
    for job_id in jobs[:2]:
        queue.settle(job_id, "nack")
    assert [queue.run(5) for _ in jobs] == [[each] for each in jobs]


def test_a_worker_leases_only_what_its_functions_can_run() -> None:
    """The other jobs of a function stay in order, for whichever worker is free."""
    queue = Queue()
    for worker in ("a", "b"):
        queue.join(worker)
        functions = [
            {"name": "*", "options": {}, "concurrency": 1},
            {"name": "other", "options": {}},
        ]
        queue.driver.do("job.define", "mail", worker, functions)
    jobs = [queue.submit() for _ in range(20)]
    other, _ = queue.driver.do("job.submit", "mail", "other", b"")
    assert queue.claim(4, "a") == [jobs[0], other]
    assert queue.claim(4, "b") == [jobs[1]]
    assert queue.claim(4, "a") == []
    queue.settle(jobs[0], "ack", worker="a")
    assert queue.claim(4, "a") == [jobs[2]]
    assert queue.claim(4) == jobs[3:7]  # as a worker that registers nothing


def test_the_held_jobs_of_a_function_keep_their_turns() -> None:
    """A tenant's new job does not overtake its backlog, and a low priority does not starve."""
    queue = Queue()
    queue.driver.do(
        "job.define", "mail", WORKER, [{"name": "send", "options": {}, "concurrency": 1}]
    )
    backlog = [queue.submit(tenant="a") for _ in range(10)]
    low = queue.submit(priority="low")
    assert queue.run(4) == backlog[:1]
    late, other = queue.submit(tenant="a"), queue.submit(tenant="b")
    order = [job_id for _ in range(12) for job_id in queue.run(4)]
    assert order == [backlog[1], other, *backlog[2:8], low, *backlog[8:], late]


@pytest.mark.parametrize(
    "function",
    [
        None, {"name": "a b", "options": {}}, {"name": "a"}, {"name": "a", "options": {"key": 1}},
        {"name": "a", "options": {"rate_ms": 1}}, {"name": "a", "options": {}, "concurrency": 0},
    ],
)  # fmt: skip
def test_an_invalid_function_is_refused(function: Any) -> None:
    """It would otherwise fail later submissions."""
    assert Queue().driver.do("job.define", "mail", WORKER, [function]).code == "malformed"
