"""The Python API accepts a timedelta wherever it takes a duration."""

import ast
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import tremula
from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT
from tremula.runtime.api.marks import MARK
from tremula.values.units import format_timedeltas, in_ms

# Other names are recognized by a neighbour that ends in `_ms`.
DURATION_NAMES = re.compile(
    r"(\w+_)?(timeout|ttl|delay|grace|backoff|duration|expires|overlap|deadline|older_than)"
)


def annotated_names(path: Path) -> Iterator[dict[str, str]]:
    """Yield the parameters of each public function, and the fields of each class."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ClassDef):
            fields = [each for each in node.body if isinstance(each, ast.AnnAssign)]
            yield {ast.unparse(each.target): ast.unparse(each.annotation) for each in fields}
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            typed = [each for each in ast.walk(node.args) if getattr(each, "annotation", None)]
            if node.name == "__init__" or not node.name.startswith("_"):
                yield {each.arg: ast.unparse(each.annotation) for each in typed}


@pytest.mark.slow
def test_no_duration_is_annotated_as_only_a_string() -> None:
    """Given the annotation, mypy checks that the code handles a timedelta."""
    paths = {*ROOT.glob("tremula/**/*.py"), *ROOT.glob("simulation/testing/*.py")}
    paths -= {*ROOT.glob("tremula/requests/**/*.py")}  # these describe JSON
    forgotten = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in sorted(paths)
        for names in annotated_names(path)
        for name, hint in names.items()
        if DURATION_NAMES.fullmatch(name) or f"{name}_ms" in names
        if re.search(r"\bstr\b", hint) and not re.search("Duration|timedelta|datetime", hint)
    ]
    assert forgotten == []


@pytest.mark.parametrize(
    "build",
    [
        lambda span: tremula.put("a", "1", ttl=span),
        lambda span: tremula.publish_later("a.b", "1", delay=span),
        lambda span: tremula.submit("q", "n", delay=span, unique=span, timeout=span, max_age=span),
        lambda span: tremula.submit("q", "n", backoff=span),
        lambda span: tremula.submit("q", "n", backoff=["1s", span]),
        lambda span: tremula.Snooze(span).delay_ms,
        lambda span: tremula.ClientOptions(timeout=span),
        lambda span: getattr(tremula.hook("a.*", debounce=span)(lambda context: None), MARK),
    ],
    ids=count(),
)
def test_a_timedelta_means_the_same_as_its_string(build: Callable[[Any], object]) -> None:
    """Nothing but the argument differs."""
    assert build(timedelta(minutes=1.5)) == build("90s")


def test_a_timedelta_is_rounded_up_and_cannot_be_negative() -> None:
    """Zero often has its own meaning, so nothing else becomes zero."""
    spans = [timedelta(microseconds=each) for each in (0, 1, 1_000, 1_001)]
    assert [in_ms("ttl", span) for span in spans] == [0, 1, 1, 2]
    assert format_timedeltas(-spans[1]) == "-1ms"
    with pytest.raises(ValueError, match="ttl: a duration cannot be negative, got -0:00:05"):
        in_ms("ttl", timedelta(seconds=-5))


def test_a_node_gets_the_durations_of_a_client(tmp_path: Path) -> None:
    """The node parses some of these as strings."""
    hour = timedelta(hours=1)
    config = '[hooks.webhooks]\nopen_networks = ["127.0.0.1/32"]\n'
    options = tremula.ClientOptions(timeout=timedelta(minutes=2))
    with (
        running_node(tmp_path, config) as endpoint,
        tremula.open_client(endpoint, options=options) as client,
    ):
        with client.lease(hour) as lease, client.lock("l", ttl=hour, timeout=hour):
            client.put("a", "1", lease=lease, timeout=hour)
        client.group("g").create("a.*", mode="competing", lease=hour, backoff=[hour / 60])
        client.schedules.add("s", hour, tremula.put("b", "1"), jitter=hour / 60)
        assert 3_600_000 in client.schedules.list()[0]["definition"]["timing"].values()
        settings = {"retry_pauses": [hour]}
        client.webhooks.create(f"http://{endpoint}/", "none.*", settings, name="w", verify=False)
        updated = client.webhooks.update("ep_w", {"debounce": hour / 3600})
        assert updated["definition"]["debounce_ms"] == 1_000
