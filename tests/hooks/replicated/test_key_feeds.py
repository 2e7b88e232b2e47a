"""The state machine's part of hooks on keys."""

import pytest

from cluster.features.handlers.key_rounds import next_due
from hooks.configuration.handlers import parse_handler
from hooks.limits import KEY_ROUND_KEYS_MAX
from hooks.replicated import key_feeds
from pubsub import group_reads, history
from tests.harness.entries import Driver
from tremula.events.ancestry import Ancestor
from tremula.events.key_changes import KEY_CHANGED


def deploy(driver: Driver, **options: object) -> None:
    declared = {"name": "h", "type": "shell", "command": "true", "keys": "a/"}
    handler, _ = parse_handler(declared | options)
    assert handler is not None
    driver.do("hook.register", "node", [[handler.policy(), True, None]])
    driver.do("group.define", "hook.h", KEY_CHANGED, handler.partitions, "latest", 0)


def test_a_hook_starts_with_the_upgrade() -> None:
    """Older entries emit nothing for it, and its first pass then has their keys."""
    driver = Driver(version=12)
    deploy(driver)
    driver.do("put", "a/1", b"1")
    assert KEY_CHANGED not in {event.topic for event in driver.log()}
    driver.version = 13
    assert driver.do("hook.feed", 0) == 1
    assert driver.log()[-1].data[2:4] == ("existing", b"1")


def test_a_failing_key_of_release_0_6_is_retried_after_the_upgrade() -> None:
    """It gets one more event, and from then on none."""
    driver = Driver(version=13)
    deploy(driver)
    driver.do("group.join", "hook.h", "node/1", 3_600_000)
    driver.do("put", "a/1", b"1")

    def fail_and_retry() -> int:
        revision = [each.revision for each in driver.log() if each.topic == KEY_CHANGED][-1]
        first, *_ = group_reads.assignments(driver.connection, "node/1", "hook.h")
        row = [first.partition, first.token, revision, [], False, 1, [], [[revision, 1, "no"]]]
        assert driver.do("group.checkpoint", "hook.h", "node/1", [row], []) == []
        driver.connection.execute("UPDATE held_keys SET due_ms = 0")
        driver.version = 14
        return int(driver.do("hook.feed", 0))

    assert [fail_and_retry(), fail_and_retry()] == [1, 0]


@pytest.mark.parametrize("is_restored", [False, True])
def test_an_added_on_reset_does_not_run_after_a_restore(is_restored: bool) -> None:
    """A staging copy would empty the production index."""
    driver = Driver()
    deploy(driver)
    if is_restored:
        driver.connection.execute("UPDATE meta SET cluster_id = 'copy'")
        history.add(driver.connection, Ancestor("earlier", 100, 200), is_paused=False)
    deploy(driver, on_reset=True, version=2)
    (feed,) = key_feeds.load_all(driver.connection)
    assert (feed.has_reset, feed.is_resetting) == (True, not is_restored)


def test_each_round_of_a_pass_costs_the_same() -> None:
    """So a pass is linear. A round waits until the hook has finished the one before."""
    driver, steps = Driver(), [0]
    for batch in range(4):
        puts = [["put", f"a/{batch}/{number}", b"v"] for number in range(KEY_ROUND_KEYS_MAX)]
        driver.do("batch", puts)
    deploy(driver)

    def count_step() -> bool:
        steps[-1] += 1
        return False

    for _ in range(4):
        steps.append(0)
        driver.connection.set_progress_handler(count_step, 1)
        assert driver.do("hook.feed", 0) == KEY_ROUND_KEYS_MAX
        driver.connection.set_progress_handler(None)
        assert driver.do("hook.feed", 0) == 0
        driver.do("group.seek", "hook.h", "latest")
    assert max(steps[1:]) < 1.2 * min(steps[1:])
    assert driver.do("hook.feed", 0) == 0


def test_a_pass_yields_to_other_writes() -> None:
    """The next round is due at once on an idle cluster, and later on a busy one."""
    driver = Driver()
    for batch in range(2):
        puts = [["put", f"a/{batch}/{number}", b"v"] for number in range(KEY_ROUND_KEYS_MAX)]
        driver.do("batch", puts)
    deploy(driver)
    driver.do("hook.feed", 0)
    driver.do("group.seek", "hook.h", "latest")
    idle_ms = next_due(driver.connection)
    assert idle_ms is not None
    driver.do("batch", [["put", f"b/{number}", b"v"] for number in range(KEY_ROUND_KEYS_MAX)])
    assert next_due(driver.connection) == idle_ms + 500
