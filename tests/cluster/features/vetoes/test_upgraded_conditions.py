"""Conditions across releases: nodes that disagree, and conditions that are now unsupported."""

from itertools import cycle
from pathlib import Path

import pytest

from cluster.core.config.validate import validate_path
from hooks.conditions import condition
from simulation.testing import Cluster, SimulatedCluster
from tremula.effects import put
from tremula.errors import Malformed, Vetoed
from tremula.runtime.api.context import HookContext
from tremula.runtime.api.decorators import hook

UNSUPPORTED = 'duration(json.ttl) < duration("1d")'
RULE = {"name": "ttl", "keys": "orders/", "require": UNSUPPORTED}
WEBHOOK = {"url": "https://shop.invalid/", "pattern": "orders.new", "filter": UNSUPPORTED}


@hook("hooks.kv.write_committed", filter='data.key.startsWith("orders/") && size(data.value) > 5')
async def copy(context: HookContext) -> object:
    return put(f"copies/{context.revision}", b"")


@hook("orders.new", filter=UNSUPPORTED)
async def broken(context: HookContext) -> None:
    """Do nothing."""


@pytest.mark.slow
def test_nodes_that_disagree_about_conditions_have_one_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each rule and filter is evaluated on one node, and the others apply its decision.

    Here the results vary from call to call, so any node that evaluated again would diverge.
    """
    results = cycle((True, True, False, True, condition.ConditionFailed("other release")))

    def decide(self: condition.Condition, delivery: HookContext, inline: bool = False) -> object:
        return delivery.event.key.startswith("orders/") and next(results)  # type: ignore[union-attr]

    async def scenario(cluster: Cluster) -> None:
        accepted = []
        async with cluster.client() as client:
            await client.request("veto.set", [{**RULE, "require": "size(data.value) > 5"}])
            cluster.crash(stopped := cluster.names[-1])
            for number in range(30):
                try:
                    await client.put(key := f"orders/{number}", "Jānis".encode())
                except Vetoed:
                    continue
                accepted.append(key)
        cluster.restart(stopped)  # the simulator compares the states of all nodes
        await cluster.settle()
        keys = [str(event.key) for event in cluster.events("hooks.kv.write_committed")]
        assert [key for key in keys if key.startswith("orders/")] == accepted
        assert 0 < len(keys) - len(accepted) < len(accepted) < 30

    monkeypatch.setattr(condition.Condition, "decide", decide)
    SimulatedCluster(1).run(scenario, hooks=[copy])


@pytest.mark.slow
def test_unsupported_condition_stays_but_cannot_be_added(monkeypatch: pytest.MonkeyPatch) -> None:
    """A stored rule or filter survives a restart with a warning, and only new ones are refused."""

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            with monkeypatch.context() as earlier_release:
                earlier_release.setattr(condition, "problem", lambda text: None)
                await client.request("veto.set", [RULE])
                await client.request("webhook.create", [WEBHOOK, {"name": "old"}])
            cluster.crash(*cluster.names)
            cluster.restart(*cluster.names)
            await cluster.settle()
            findings = await client.request("doctor.node", [])
            warned = [each["detail"] for each in findings if "unsupported" in each["detail"]]
            assert sorted(text.partition(":")[0] for text in warned) == ["broken", "ttl"]
            await client.request("veto.set", [{**RULE, "mode": "warn"}])
            await client.request("webhook.update", ["ep_old", {"priority": 5}, None])
            for name, *arguments in (
                ("veto.set", {**RULE, "name": "new"}),
                ("webhook.create", WEBHOOK, None),
                ("webhook.update", "ep_old", {"filter": f"!({UNSUPPORTED})"}, None),
            ):
                with pytest.raises(Malformed, match="expected a duration"):
                    await client.request(name, arguments)

    SimulatedCluster(1).run(scenario, hooks=[broken], nodes=1)


def test_file_with_unsupported_conditions_loads_with_warnings(tmp_path: Path) -> None:
    """A handler and a rule that are in use already cause warnings, not problems."""
    (path := tmp_path / "hooks.toml").write_text(
        f"[[hooks.veto]]\nname = 'ttl'\nkeys = 'a'\nrequire = '{UNSUPPORTED}'\n"
        "[[hooks.handlers]]\nname = 'run'\npattern = 'a'\ntype = 'shell'\ncommand = ['true']\n"
        f"filter = '{UNSUPPORTED}'\n"
    )
    validated = validate_path(path, {})
    assert validated.problems == []
    assert [warning.partition(":")[0] for warning in validated.warnings] == ["run", "ttl"]
