"""Tests for `cluster usage`, and the warning about events that nothing removes."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cluster.features.space import scans
from cluster.features.space.breakdown import Breakdown, TopicBreakdown, key_group
from tests.harness.cli_node import run, running_node
from tremula.client.blocking import open_client
from tremula.limits.keys import USAGE_GROUPS_MAX


@pytest.fixture
def endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Run a node with keys, events and a job, which it reads in several pages."""
    monkeypatch.setattr(scans, "PAGE_ROWS", 13)
    with running_node(tmp_path) as endpoint:
        with open_client(endpoint) as client:
            for number in range(10):
                client.put(f"users/{'ab'[number % 2]}/{number}", bytes(20_000))
                client.put(f"flags:{number}", b"on")
                client.request("publish", ["logs.app", None, bytes(300_000)])
            client.request("job.submit", ["mail", "send", bytes(100_000)])
        yield endpoint


def rows(found: dict[str, Any]) -> list[tuple[str, int]]:
    return [(each["name"], each["count"]) for each in found["largest"]]


@pytest.mark.slow
def test_the_parts_add_up_to_the_files(endpoint: str, tmp_path: Path) -> None:
    """The overview names the largest groups, and `--prefix` goes one level down."""
    found = run("usage", "--json", "-e", endpoint).json
    files = sum(path.stat().st_size for path in (tmp_path / "data").iterdir())
    assert sum(found["parts"].values()) == found["bytes"]
    assert found["parts"]["keys"] == pytest.approx(200_000, rel=0.2)
    assert found["parts"]["events"] == pytest.approx(3_200_000, rel=0.1)
    assert found["parts"]["jobs"] > 100_000
    assert rows(found["keys"]) == [("users/", 10), ("flags:", 10)]
    assert rows(found["topics"])[:2] == [("logs.app", 10), ("hooks.kv.write_committed", 20)]
    assert found["bytes"] <= files * 1.1  # a checkpoint may have grown them since
    narrowed = run("usage", "--prefix", "users/", "--limit", "1", "-e", endpoint).out
    assert narrowed == "prefix\tkeys\tsize\nusers/a/\t5\t100045\n(others)\t5\t100045\n"


@pytest.mark.slow
def test_names_need_the_grant_to_read_them(endpoint: str) -> None:
    """An observer sees only sizes, and a reader of a prefix only its keys."""
    grants = ("--grant", "observe", "--grant", "keys.read:users/a/")
    token = run("token", "create", "narrow", *grants, "-e", endpoint).out.strip()
    environment = {"TREMULA_TOKEN": token, "TREMULA_ENDPOINTS": endpoint}
    overview = run("usage", environment=environment)
    assert (overview.code, "users" in overview.out, "logs" in overview.out) == (0, False, False)
    assert "users/a/0" in run("usage", "--prefix", "users/a/", environment=environment).out
    assert run("usage", "--prefix", "users/a", environment=environment).code == 1
    assert run("usage", "--topic", "logs.>", environment=environment).code == 1
    assert "logs.app" not in run("doctor", environment=environment).out


@pytest.mark.slow
def test_doctor_warns_until_a_rule_matches_what_grows(endpoint: str) -> None:
    """A rule for other topics does not end the warning."""

    def warnings() -> list[str]:
        findings = run("doctor", "--json", "-e", endpoint).json["findings"]
        return [
            f["detail"] for f in findings if (f["check"], f["level"]) == ("retention", "warning")
        ]

    assert "logs.app" in warnings()[0]
    run("retention", "set", "orders.>", "--max-age", "7d", "-e", endpoint)
    assert "logs.app" in warnings()[0]
    run("retention", "set", "logs.>", "--max-age", "7d", "-e", endpoint)
    assert warnings() == []


@pytest.mark.parametrize(
    ("key", "prefix", "group"),
    [("a/b/c", "", "a/"), ("a/b/c", "a", "a/b/"), ("/a/b", "", "/a/"), ("a:1", "a:", "a:1")],
)
def test_keys_are_grouped_up_to_the_next_separator(key: str, prefix: str, group: str) -> None:
    """A leading separator belongs to the first segment."""
    assert key_group(key, prefix) == group


def test_many_names_take_bounded_memory() -> None:
    """The largest key survives, topics are folded, and the totals stay exact."""
    keys, topics, flat = Breakdown(), TopicBreakdown(">"), TopicBreakdown(">")
    for number in range(3 * USAGE_GROUPS_MAX):
        keys.add(f"key{number:06}", 500 if number == 7 else 1)
        topics.add(f"orders.eu.{number}.created", 1)
        flat.add(f"topic{number}", 1)
    assert max(len(each.groups) for each in (keys, topics, flat)) <= USAGE_GROUPS_MAX
    assert rows(keys.result(1)) == [("key000007", 1)]
    assert rows(topics.result(5)) == [("orders.eu.>", 3 * USAGE_GROUPS_MAX)]
    assert flat.result(1)["count"] == 3 * USAGE_GROUPS_MAX
