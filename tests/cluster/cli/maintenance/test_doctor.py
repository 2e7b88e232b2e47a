"""How `cluster doctor` compares the responses of several nodes."""

from pathlib import Path
from typing import Any

import pytest

from cluster.core.system.findings import Finding
from cluster.features.support.diagnosis import agreement_findings, cluster_findings, state_findings
from tests.harness.cli_node import run, running_node
from tests.harness.waiting import until_sync
from tremula import open_client
from tremula.errors import Malformed, Timeout

MEMBERS = [[name, f"uid-{name}", f"{name}:7471", "voter"] for name in "abc"]


def node(name: str, **facts: Any) -> dict[str, Any]:
    """Build the status fields that the checks use."""
    return {
        "node": name, "uid": f"uid-{name}", "endpoint": f"{name}:7470", "role": "follower",
        "leader": "b", "cluster_id": "c1", "version": "1", "applied_index": 9, "commit_index": 9,
        "digest": "d", "wall_ms": 0, "members": MEMBERS, "problem": None,
        "held_entry_version": None, "time_zone_data": "2026a",
        "backup": {"age_ms": 0, "interval_ms": 0}, **facts,
    }  # fmt: skip


def problem_findings(*nodes: dict[str, Any]) -> list[Finding]:
    return [finding for finding in agreement_findings(list(nodes)) if finding.level != "ok"]


def test_a_removed_node_is_excluded_from_comparisons() -> None:
    """It is reported once. Its different leader, state and log position are not."""
    left = [member for member in MEMBERS if member[0] != "a"]
    others = [node("b", members=left), node("c", members=left)]
    old = node("a", leader=None, digest="old", applied_index=9, version="0")
    assert problem_findings(old, *others) == [
        Finding("node", "problem", "a: the others have removed it")
    ]
    knows = {**old, "problem": "not a member of the cluster"}
    assert problem_findings(knows, *others) == [
        Finding("node", "problem", "a: not a member of the cluster"),
    ]


def test_a_node_that_lost_its_data_is_not_the_same_member() -> None:
    """It has a member's name, but another identity."""
    (finding,) = problem_findings(node("a", uid="new", leader=None), node("b"), node("c"))
    assert finding.detail == "a: the others have removed it"


def test_nodes_with_other_time_zones_are_named() -> None:
    """Their schedules could fire at other times."""
    (finding,) = problem_findings(
        node("a", time_zone_data="2024b"), node("b", time_zone_data="2026a")
    )
    assert finding.detail == "time zone data differs: a says 2024b, b says 2026a"


def test_a_missing_leader_is_a_problem_although_all_nodes_agree() -> None:
    """A majority responds, so the quorum is not reported as lost."""
    findings = cluster_findings([node(name, leader=None) for name in "abc"], [[], [], []])
    assert [each.level for each in findings if each.check == "leader"] == ["problem"]


def test_without_a_leader_no_node_counts_as_removed() -> None:
    """No node's member list is authoritative then."""
    nodes = [node(name, leader=None, members=[]) for name in "abc"]
    assert problem_findings(*nodes) == []


def test_a_node_that_did_not_run_its_checks_is_a_problem() -> None:
    """An unreachable node is reported once."""
    nodes = [node("a"), node("b"), node("c"), {"endpoint": "d:7470", "unreachable": "d is down"}]
    own = [Timeout(2_000), [], [], Timeout(2_000)]
    found = [each for each in cluster_findings(nodes, own) if each.level != "ok"]
    assert [(each.level, each.detail.rpartition(": ")[0]) for each in found] == [
        ("problem", ""),
        ("problem", "a: not checked"),
    ]


def test_the_checks_of_a_leader_that_was_not_queried_are_reported_as_missing() -> None:
    """Only the leader checks groups, jobs and tokens."""
    (finding,) = (each for each in cluster_findings([node("a")], [[]]) if each.level != "ok")
    assert finding.detail == "groups, jobs and tokens were not checked: that takes the leader, b"


def test_dead_letters_are_a_warning() -> None:
    """To scripts, exit code 1 means that something is broken."""
    row = {"handler": "h", "problem": None, "state": "enabled", "members": 1, "removed": False}
    (finding,) = state_findings([row | {"scope": "cluster", "dead_letters_held": 2}])
    assert (finding.level, finding.detail) == ("warning", "h: 2 dead letters")


def test_doctor_fails_if_it_cannot_list_the_handlers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node responds to everything else, so no other check would report it."""

    def refuse(service: object) -> None:
        raise Malformed("the request fails")

    monkeypatch.setattr("hooks.control.queries.cluster_settings", refuse)
    with running_node(tmp_path) as endpoint:
        result = run("doctor", "--json", "--endpoints", endpoint)
    problems = [each["check"] for each in result.json["findings"] if each["level"] == "problem"]
    assert result.code == 1
    assert "handlers" in problems


def test_a_team_sees_its_refused_schedules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It does not see those of other queues."""
    schedule = ["", {"cron": "61 * * * *"}, b"{}", "latest"]
    functions = [{"name": "send", "options": {}, "schedules": [schedule]}]
    with running_node(tmp_path) as endpoint:
        with open_client(endpoint) as client:
            for queue in ("shop.mail", "billing"):
                client.request("queue.define", [queue, {}])
                client.request("group.join", [f"job.{queue}", "worker", 60_000])
                client.request("job.define", [queue, "worker", functions])
            until_sync(lambda: len(client.request("job.schedule_problems")) == 2)
            monkeypatch.setenv("TREMULA_TOKEN", client.tokens.create("admin", ["admin"])["token"])
        monkeypatch.setenv("TREMULA_ENDPOINTS", endpoint)
        with open_client() as admin:
            team = admin.tokens.create("shop", ["jobs.work:shop.*"])
        monkeypatch.setenv("TREMULA_TOKEN", team["token"])
        output = run("doctor").out
    assert "shop.mail:send was refused" in output
    assert "billing" not in output
