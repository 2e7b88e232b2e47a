"""A rule with `covers_handlers` treats the handlers on nodes like those in workers."""

from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.cluster.features.vetoes import capped
from tests.harness.cli_node import running_node
from tests.harness.entries import Driver
from tests.harness.waiting import until_sync
from tests.harness.worker_processes import HOOKS_READY, SUPERVISED, WorkerProcess
from tests.hooks.execution.transactions.partition_owner import WRITE, Owner
from tremula import JobFailed, TrioClient, open_client, publish
from tremula.testing import Cluster, SimulatedCluster

AMOUNTS = [10, 1000, 15]
EVENTS = [publish("add", amount, key="k") for amount in AMOUNTS]
KEYS = [f"capped/{name}" for name in ("put", "increment", "client", "job", "step")]
RULE = {"name": "cap", "operations": ["put"], "require": "true", "covers_handlers": True}
IN_FILE = """
[[hooks.veto]]
name = "cap"
keys = "capped/"
handler_id = "at_most_100"
timeout = "2s"
covers_handlers = true
"""
CODE = """
from tremula import Veto, hook

@hook()
def at_most_100(context):
    if context.content() > 100:
        raise Veto("too much")
"""


async def decide(client: TrioClient) -> None:
    async with client.requests("cap.check", "earliest") as requests:
        async for request in requests:
            is_allowed = int(request.content()["data"]["value"]) <= 100
            await client.respond(request, b"" if is_allowed else b"too much")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "total"),
    [
        ({"require": "json <= 100"}, 1025),
        ({"require": "json <= 100", "covers_handlers": True}, 25),
        ({"ask": "cap.check", "topics": "cap.>", "covers_handlers": True}, 25),
    ],
)
def test_only_a_covering_rule_checks_the_nodes(rule: dict[str, object], total: int) -> None:
    """A rule is not asked about its own question, and an invalid effect fails only its event."""

    async def scenario(cluster: Cluster) -> None:
        cluster.spawn("decider", decide)
        async with cluster.client() as client:
            await client.vetoes.set("cap", keys="capped/", rule_timeout="2s", **rule)
            await client.vetoes.set("clients", "false", keys="capped/")
            await client.batch(EVENTS + [publish("write", ttl, key="k") for ttl in (-1, 10**7)])
            for amount in AMOUNTS:
                await client.submit(capped.add_in_job, amount)
                await client.start_workflow(capped.add_in_step, amount)
            await cluster.settle()
            assert [await client.get(key, int) for key in KEYS] == [total] * len(KEYS)
            assert await client.get("capped/written", int) == 1
        assert len(cluster.dead_letters("write")) == 1
        assert len(cluster.dead_letters("read_and_put")) == (total == 25)

    SimulatedCluster(1).run(scenario, hooks=[capped])


@pytest.mark.slow
@pytest.mark.parametrize("place", ["node", pytest.param("worker", marks=pytest.mark.full)])
def test_a_program_ends_the_same_in_both_places(place: str, tmp_path: Path) -> None:
    """On a node, the rule's function shares a process with the hooks that it checks."""
    (tmp_path / "cap_rule.py").write_text(CODE)
    modules = ["cap_rule", capped.__name__] if place == "node" else ["cap_rule"]
    with ExitStack() as stack:
        address = stack.enter_context(
            running_node(tmp_path, f"[hooks]\nmodules = {modules}{IN_FILE}")
        )
        client = stack.enter_context(open_client(address))
        if place == "worker":
            worker = WorkerProcess(address, tmp_path, *SUPERVISED, capped.__name__)
            stack.enter_context(worker).wait_for(HOOKS_READY)
        until_sync(lambda: len(client.hooks.list()) >= 4)
        client.batch(EVENTS)
        for amount in AMOUNTS:
            with suppress(JobFailed):
                client.submit(capped.add_in_job, amount).wait(timeout="60s")
            with suppress(JobFailed):
                client.start_workflow(capped.add_in_step, amount).wait(timeout="60s")
        until_sync(lambda: [client.get(key, int) for key in KEYS] == [25] * len(KEYS))


def test_a_node_that_lags_cannot_skip_a_covering_rule() -> None:
    """Apply demands a verdict for checkpoints and for the requests of a handler's client."""
    owner = Owner()
    owner.do("veto.define", RULE)
    assert owner.checkpoint({owner.sent[0]: [WRITE]}) == "veto_unjudged"
    assert owner.do("veto.judged", None, [], [], *WRITE).code == "veto_unjudged"
    owner.do("veto.disable", "cap")
    assert owner.checkpoint({owner.sent[0]: [WRITE]}) == {}


def test_an_older_format_rejects_the_setting_as_its_release_did() -> None:
    """Otherwise the states of a mixed cluster would differ."""
    rejection = Driver(version=13).do("veto.define", RULE)
    assert rejection.detail == 'veto.define: a veto rule has no "covers_handlers"'
