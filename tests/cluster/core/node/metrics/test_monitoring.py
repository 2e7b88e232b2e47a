"""Check that configs/monitoring uses only metrics and labels that a node exposes."""

import json
import re
import shutil
import subprocess
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
import yaml

from cluster.core.metrics.registry import sampled_metrics
from cluster.core.system import manual
from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT

FOLDER = ROOT / "configs" / "monitoring"
ALERTS: dict[str, Any] = yaml.safe_load((FOLDER / "alerts.yml").read_text())
DASHBOARD: dict[str, Any] = json.loads((FOLDER / "dashboard.json").read_text())
RULES = [rule for group in ALERTS["groups"] for rule in group["rules"]]
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
EXPRESSIONS = [
    *((rule["alert"], rule["expr"]) for rule in RULES),
    *((panel["title"], target["expr"]) for panel in PANELS for target in panel["targets"]),
    *(
        (variable["name"], variable["query"]["query"])
        for variable in DASHBOARD["templating"]["list"]
        if variable["type"] == "query"
    ),
]
SCRAPED_LABELS = {"instance", "job"}  # Prometheus adds them
NOT_OURS = {"up"}
FUNCTIONS = {
    "and", "avg", "by", "count", "histogram_quantile", "increase", "label_values", "max", "min",
    "offset", "on", "or", "rate", "sum", "time", "topk", "unless", "vector", "without",
}  # fmt: skip


@pytest.fixture(scope="module")
def exposed(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, str]:
    """Return the type of each metric that a running node exposes, by name."""
    folder = tmp_path_factory.mktemp("node")
    with running_node(folder):
        http = tomllib.loads((folder / "node.toml").read_text())["listen"]["http"]
        with urlopen(f"http://{http}/metrics", timeout=20) as response:
            text = response.read().decode()
    return dict(re.findall(r"^# TYPE (\w+) (\w+)$", text, re.MULTILINE))


def _metrics(expression: str) -> list[tuple[str, str]]:
    """Return the metrics in an expression, each with its selector."""
    bare = re.sub(r'"(?:[^"\\]|\\.)*"', '""', expression)
    found = re.findall(r"\b([a-z_]\w*)\b(?!\s*(?:\(|=~|!~|!=|=(?!=)))(\{[^}]*\})?", bare)
    grouped = set(re.findall(r"\w+", " ".join(re.findall(r"(?:by|on) \(([^)]*)\)", bare))))
    labels = set(re.findall(r"(\w+)\s*(?:=~|!~|!=|=(?!=))", bare))
    argument = set(re.findall(r"label_values\([^,]+, (\w+)\)", bare))
    return [
        (name, selector)
        for name, selector in found
        if name not in FUNCTIONS | grouped | labels | argument and not re.fullmatch("[smhd]", name)
    ]


def _base(name: str, exposed: Mapping[str, str]) -> str | None:
    """Return the metric that a series belongs to. A histogram has three series."""
    if name in exposed and exposed[name] != "histogram":
        return name
    base = re.sub(r"_(bucket|sum|count)$", "", name)
    return base if base != name and exposed.get(base) == "histogram" else None


@pytest.mark.parametrize(("where", "expression"), EXPRESSIONS)
def test_every_queried_metric_is_exposed(
    where: str, expression: str, exposed: Mapping[str, str]
) -> None:
    """A renamed metric would silence an alert forever. Gauges must not be used as counters."""
    named = _metrics(expression)
    assert named, where
    for name, _ in named:
        if name in NOT_OURS:
            continue
        base = _base(name, exposed)
        assert base is not None, f"{where}: no node exposes {name}"
        if exposed[base] == "gauge":
            assert not re.search(rf"(rate|increase)\({name}\b", expression), where


@pytest.mark.parametrize(("where", "expression"), EXPRESSIONS)
def test_every_queried_label_exists(where: str, expression: str) -> None:
    """In a selector or in `by`, a label that the metric does not have matches nothing."""
    known = set(SCRAPED_LABELS)
    for name, _ in _metrics(expression):
        sampled = sampled_metrics().get(name.removesuffix("_bucket"))
        known |= set(sampled.labels) if sampled else set()
        known |= {"le", "handler"} if name.endswith("_bucket") else set()
    queried = set(re.findall(r"[{,]\s*(\w+)\s*(?:=~|!~|!=|=)", expression))
    for names in re.findall(r"by \(([^)]*)\)", expression):
        queried |= set(re.findall(r"\w+", names))
    queried |= set(re.findall(r"label_values\([^,]+, (\w+)\)", expression))
    assert queried <= known, where


def test_an_alert_says_what_to_do() -> None:
    """Each alert has a unique name, a valid severity, and a summary and description."""
    assert set(ALERTS) == {"groups"}
    names = [rule["alert"] for rule in RULES]
    assert len(names) == len(set(names)) > 10
    for rule in RULES:
        assert set(rule) <= {"alert", "expr", "for", "labels", "annotations"}, rule["alert"]
        assert rule["labels"]["severity"] in ("page", "ticket")
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}
        assert rule["annotations"]["runbook"].removeprefix("cluster docs ") in manual.pages()
        assert re.fullmatch(r"\d+[smh]", rule.get("for", "1m")), rule["alert"]
        kept = re.findall(r"by \(([^)]*)\)", rule["expr"])
        annotated = set(re.findall(r"\$labels\.(\w+)", json.dumps(rule["annotations"])))
        if kept:
            assert annotated <= set(re.findall(r"\w+", kept[-1])), rule["alert"]


def test_each_alert_fires_only_for_its_condition() -> None:
    """promtool simulates each alert's condition, and checks that a healthy cluster fires none."""
    test_file = Path(__file__).with_name("alert_rules.yml")
    text = test_file.read_text()
    assert [rule["alert"] for rule in RULES if f'"{rule["alert"]}"' not in text] == []
    (rule_file,) = yaml.safe_load(text)["rule_files"]
    assert (test_file.parent / rule_file).is_file()
    tool = shutil.which("promtool")
    if tool is None:
        pytest.skip("promtool is not installed; Debian has it in the package prometheus")
    ran = subprocess.run([tool, "test", "rules", test_file], capture_output=True, text=True)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_the_commands_that_alerts_name_exist() -> None:
    """The operator on call types the command that the alert suggests."""
    document = (ROOT / "docs/reference/cli.md").read_text()
    named = re.findall(r"`(cluster(?: [a-z-]+)+)", json.dumps(ALERTS))
    assert len(named) > 5
    assert [command for command in named if f"`{command}" not in document] == []


def test_the_dashboard_is_well_formed() -> None:
    """Panels have unique ids, do not overlap, and query the selected data source."""
    ids = [panel["id"] for panel in DASHBOARD["panels"]]
    assert len(ids) == len(set(ids))
    taken: set[tuple[int, int]] = set()
    for panel in DASHBOARD["panels"]:
        position = panel["gridPos"]
        assert position["x"] + position["w"] <= 24, panel["title"]
        cells = {
            (x, y)
            for x in range(position["x"], position["x"] + position["w"])
            for y in range(position["y"], position["y"] + position["h"])
        }
        assert not cells & taken, panel["title"]
        taken |= cells
    for panel in PANELS:
        assert panel["datasource"]["uid"] == "${datasource}"
        references = [target["refId"] for target in panel["targets"]]
        assert references == sorted(set(references))
    variables = {variable["name"] for variable in DASHBOARD["templating"]["list"]}
    used = set(re.findall(r"\$\{?(\w+)", json.dumps(PANELS)))
    assert used <= variables
