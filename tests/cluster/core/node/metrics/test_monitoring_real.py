"""A real Prometheus scrapes a real cluster, and evaluates each query of configs/monitoring."""

from pathlib import Path

import pytest

from tests.cluster.core.node.metrics.queries import RULE_FILES, Query, problem_of, shipped_queries
from tests.harness.etcd.programs import program
from tests.harness.processes import RealCluster
from tests.harness.servers.prometheus import Prometheus, running_prometheus
from tests.harness.servers.receiver import running_receiver
from tests.harness.waiting import until
from tremula.client import TrioClient

SETTINGS = """
[hooks]
modules = ["tests.cluster.core.node.metrics.monitored_handlers"]
[hooks.webhooks]
open_networks = ["127.0.0.0/8"]
"""
FAULTY_QUERIES = {
    "rate(tremula_revision)": "invalid",
    "tremula_queue_jobs / on (queue) tremula_queue_workers": "invalid",
    "tremula_misspelled > 0": "no data",
    "absent(tremula_misspelled)": "no data",
    "max(tremula_misspelled) or vector(0)": "no data",
    'tremula_queue_jobs{status="dead"} > 0': "no data",
    'tremula_queue_jobs{state!="failed"}': "no data",
    'tremula_queue_jobs{state=~"dead|failed"}': "no data",
    "tremula_queue_jobs > tremula_queue_workers": "no data",
    "tremula_queue_jobs > 0 unless tremula_queue_paused > 0": "no data",
    "histogram_quantile(0.9, rate(tremula_apply_seconds_count[1m]))": "no data",
    "max by (group) (tremula_queue_jobs)": "no series has the label group",
    "max(tremula_queue_jobs)": "the result has no label queue",
}
"""One query for each kind of fault, with the start of its report. Each shows the label `queue`."""


async def prepare(client: TrioClient, url: str) -> None:
    """Create a webhook, and the kinds of waiting work that alerts look for."""

    async def is_registered() -> bool:
        return any(row["handler"] == "audit" for row in await client.hooks.list())

    await client.webhooks.create(url, "orders.*", name="shop")
    await until(is_registered)
    await client.hooks.disable("audit")
    for queue in ("without_worker", "paused", "dead"):
        await client.submit(queue, "send")
    await client.queue("paused").pause()
    async with client.jobs("dead") as jobs:
        await (await jobs.take()).give_up("no such address")


async def cause_activity(client: TrioClient) -> None:
    """Use each feature once. A query that needs another kind of series needs a line here."""
    await client.put("orders/1", b"")
    await client.publish("orders.created", b"")
    await client.submit("mail", "send")


async def until_all_have_data(client: TrioClient, prometheus: Prometheus) -> None:
    """Repeat the activity, because rates and quantiles need some between two scrapes."""
    problems: dict[Query, str] = dict.fromkeys(shipped_queries(), "not evaluated")
    assert {query.owner.split()[0] for query in problems} == {"rule", "variable", "panel"}

    async def have_data() -> bool:
        await cause_activity(client)
        await prometheus.until_scraped()
        for query in list(problems):
            if problem := await problem_of(query, prometheus):
                problems[query] = problem
            else:
                del problems[query]
        return not problems

    await until(have_data, lambda: "".join(f"\n{q.owner}: {p}" for q, p in problems.items()))


async def until_reported(expression: str, report: str, prometheus: Prometheus) -> None:
    """Poll, because all series are absent after a scrape that has timed out."""
    query = Query("faulty", expression, frozenset(["queue"]))

    async def is_reported() -> bool:
        return (await problem_of(query, prometheus) or "").startswith(report)

    await until(is_reported, f"{expression} is reported as: {report}")


@pytest.mark.slow
@pytest.mark.costly
async def test_each_panel_and_rule_can_have_data(tmp_path: Path) -> None:
    """It takes two nodes to have peers and ambiguous joins, and TLS to have a certificate."""
    server = program("prometheus", "prometheus")
    cluster = RealCluster(tmp_path, "ab", tls=True, settings=SETTINGS)
    cluster.nodes["a"].settings += f'[backup]\ndirectory = "{tmp_path / "backups"}"\n'
    targets = [f"{node.host}:{node.ports.http}" for node in cluster.nodes.values()]
    with running_receiver() as receiver:
        async with (
            running_prometheus(server, tmp_path / "prometheus", targets, RULE_FILES) as prometheus,
            cluster,
            cluster.client() as client,
        ):
            await prepare(client, receiver.url)
            await prometheus.until_scraped()
            await until_all_have_data(client, prometheus)
            for expression, report in FAULTY_QUERIES.items():
                await until_reported(expression, report, prometheus)
