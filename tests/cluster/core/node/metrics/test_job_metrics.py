"""The metrics of queues, schedules and webhooks have the values of a known state."""

import tomllib
from pathlib import Path
from urllib.request import urlopen

import pytest

from cluster.core.node.metrics.backlogs import collect_features
from tests.harness.cli_node import running_node
from tests.harness.entries import Driver
from tests.harness.servers.receiver import responding, running_receiver
from tests.harness.waiting import until_sync
from tremula.client.blocking import open_client
from tremula.effects import submit


def test_the_age_of_a_job_excludes_its_delay() -> None:
    """A delayed job starts to age when it becomes ready."""
    driver = Driver()

    def oldest_s(after_ms: int) -> float:
        driver.wall_ms += after_ms
        driver.elapsed_ms += after_ms
        driver.do("job.due", driver.wall_ms)
        found = collect_features(driver.connection, driver.wall_ms, driver.elapsed_ms)
        return found["tremula_queue_oldest_seconds"]["q",]

    driver.do("job.submit", "q", "send", b"", None, None, {"delay_ms": 60_000})
    assert [oldest_s(59_000), oldest_s(1_000), oldest_s(7_000)] == [0, 0, 7]


@pytest.mark.slow
def test_a_node_reports_its_queues_schedules_and_webhooks(tmp_path: Path) -> None:
    """Ages grow even while nothing is written."""
    extra = '[hooks.webhooks]\nopen_networks = ["127.0.0.0/8"]\n'
    with (
        running_receiver(responding(500)) as receiver,
        running_node(tmp_path, extra) as endpoint,
        open_client(endpoint) as client,
    ):
        address = tomllib.loads((tmp_path / "node.toml").read_text())["listen"]["http"]

        def scrape() -> dict[str, float]:
            with urlopen(f"http://{address}/metrics", timeout=20) as response:
                lines = response.read().decode().splitlines()
            samples = (line.rpartition(" ") for line in lines if line.startswith("tremula_"))
            return {name.removeprefix("tremula_"): float(value) for name, _, value in samples}

        client.schedules.add("nightly", "0 0 1 1 *", submit("q", "send"))
        client.schedules.run("nightly")
        client.schedules.pause("nightly")
        with client.jobs("q") as worker:
            next(worker).give_up("no")
        client.submit_many([submit("q", "send", key="k")] * 2 + [submit("q", "send")] * 50)
        client.submit("q", "send", delay="1h")
        client.request("group.join", ["job.q", "w", 60_000])
        client.request("group.fetch", ["job.q", "w", 2, 1 << 20, 0])

        definition = {"url": receiver.url, "pattern": "orders.>", "retry_pauses": ["300ms"] * 50}
        client.request("webhook.create", [definition, {"name": "shop"}])
        client.publish("orders.new", "1")
        webhook = '{group="hook.ep_shop",webhook="ep_shop"}'
        until_sync(lambda: scrape().get(f"webhook_failing_seconds{webhook}"))
        assert scrape()[f"webhook_disabled{webhook}"] == 0
        client.request("hook.disable", ["ep_shop"])

        found = scrape()
        states = {"scheduled": 1, "ready": 49, "held": 1, "running": 2, "dead": 1}
        expected = {
            **{f'queue_jobs{{queue="q",state="{state}"}}': n for state, n in states.items()},
            'queue_workers{queue="q"}': 1,
            'queue_paused{queue="q"}': 0,
            'group_lag_events{group="job.q"}': 50,
            'schedule_fired_total{schedule="nightly"}': 0,
            'schedule_skipped_total{schedule="nightly"}': 0,
            'schedule_failures{schedule="nightly"}': 1,
            'schedule_paused{schedule="nightly"}': 1,
            'schedule_overdue_seconds{schedule="nightly"}': 0,
            f"webhook_disabled{webhook}": 1,
            'group_lag_events{group="hook.ep_shop"}': 1,
        }
        assert {name: found[name] for name in expected} == expected
        oldest = 'queue_oldest_seconds{queue="q"}'
        assert found[oldest] == found['group_oldest_seconds{group="job.q"}'] > 0
        until_sync(lambda: scrape()[oldest] > found[oldest])
