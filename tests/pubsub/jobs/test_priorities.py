"""Numeric priorities, and the order of the jobs in a batch."""

import pytest

from tests.pubsub.jobs.mail_queue import Queue
from tremula.values.rejection import Rejection


def test_numbers_and_names_share_one_order() -> None:
    """A batch that is larger than the backlog starts with the highest priority too."""
    queue = Queue()
    jobs = [queue.submit(priority=each) for each in (-100, -2, "low", 0, "critical", 3, 100)]
    assert queue.driver.do("job.change", "mail", [jobs[0]], {"priority": 99}) == 1
    assert queue.claim(200) == [jobs[6], jobs[0], *jobs[5:0:-1]]


@pytest.mark.parametrize("size", [3, 10, 200])
def test_the_order_does_not_depend_on_the_batch_size(size: int) -> None:
    """Exactly every tenth job has the lowest priority."""
    orders = []
    for batch in (1, size):
        queue = Queue()
        for number in range(45):
            queue.submit(priority=number % 7 * 10)
        orders.append([job for _ in range(45) for job in queue.claim(batch)])
    assert orders[0] == orders[1]


def test_earlier_entries_apply_as_before() -> None:
    """They reject numbers, and start a batch with the lowest priority."""
    queue = Queue()
    queue.driver.version = 10
    high, low = queue.submit(priority="high"), queue.submit(priority="low")
    options = {"priority": 5}
    submitted = queue.driver.do("job.submit", "mail", "send", b"", None, None, options)
    assert isinstance(submitted, Rejection)
    assert isinstance(queue.driver.do("job.change", "mail", [low], options), Rejection)
    assert queue.claim(10) == [low, high]
