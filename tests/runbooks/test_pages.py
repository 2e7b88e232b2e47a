"""Every check of `cluster doctor` has a runbook, and every runbook has a test."""

import ast
import re
from pathlib import Path
from urllib.parse import urldefrag, urljoin

import pytest

from cluster.core.system import manual, runbooks
from cluster.core.system.findings import Finding
from cluster.gateway.pages.manual import render
from tests.harness.cli_node import run
from tests.harness.paths import ROOT
from tests.runbooks.runbook import RUNBOOKS, matches, read_steps

PAGES = sorted(page.stem for page in RUNBOOKS.glob("*.md"))


def test_every_check_has_a_runbook() -> None:
    """The names of the checks are read from the source."""
    source = "".join(path.read_text() for path in (ROOT / "cluster").rglob("*.py"))
    checks = set(re.findall(r'(?:Finding|_agreement_on)\(\s*"([^"]+)"', source))
    assert len(checks) > 20
    assert checks - runbooks.RUNBOOKS.keys() == set()
    paths = {*runbooks.RUNBOOKS.values(), runbooks.INDEX}
    assert [path for path in paths if not (ROOT / path).is_file()] == []


def test_advice_names_pages_that_the_command_prints() -> None:
    """No message sends the user to a file of the repository."""
    files = [*(ROOT / "cluster").rglob("*.py"), *(ROOT / "configs").rglob("*.y*ml")]
    source = "".join(path.read_text() for path in files)
    assert not re.findall(r'"[^"\n]*(?:[Ss]ee|Runbook:) docs/\S+\.md\.?"\n', source)
    names = set(re.findall(r"cluster docs ([a-z][\w/-]+)", source))
    assert len(names) > 10
    for name in (*names, runbooks.INDEX):
        assert run("docs", name).out.startswith("# "), name
    assert [run("docs", name).code for name in ("../pyproject.toml", "runbooks", "")] == [2, 2, 2]


@pytest.mark.slow
def test_links_of_the_served_manual_resolve() -> None:
    """Each leads to a page and to one of its headings."""
    served = {f"/{name}.md": render(name).decode() for name in manual.pages()}
    for path, html in served.items():
        for link in re.findall(r'<a href="([^":]+)"', html.partition("<main")[2]):
            target, anchor = urldefrag(urljoin(path, link))
            assert f' id="{anchor or "content"}"' in served[target], (path, link)


def test_a_check_of_a_newer_node_refers_to_the_index() -> None:
    """An older command still shows where to look."""
    described = runbooks.describe_finding(Finding("unheard of", "warning", "detail"))
    assert described["runbook"] == runbooks.INDEX


@pytest.mark.parametrize("page", PAGES)
def test_a_runbook_is_listed_and_followed_by_a_test(page: str) -> None:
    """A call of `follow` or `read_steps` without sections runs the whole page."""
    assert f"/runbooks/{page}.md)" in (ROOT / runbooks.INDEX).read_text()
    assert "\n## Next step\n" in (RUNBOOKS / f"{page}.md").read_text()
    sections = {step.section for step in read_steps(page)}
    followed: set[str] = set()
    for test in Path(__file__).parent.glob("test_*.py"):
        for arguments in re.findall(
            rf'(?:follow|read_steps)\(\s*"{page}"([^)]*)\)', test.read_text()
        ):
            followed.update(ast.literal_eval(f"[None{arguments}]")[1:] or sections)
    assert sections
    assert followed == sections


@pytest.mark.parametrize(
    ("expected", "is_match"),
    [
        (["a  12 s", "c"], True),
        (["a ... s"], True),
        (["c", "a"], False),
        (["a ... c"], False),
        (["a 12 ms"], False),
    ],
)
def test_output_is_matched_in_order(expected: list[str], is_match: bool) -> None:
    """Numbers and spacing may differ, but words may not."""
    assert matches(expected, "a 3.5 s\nb\nc\n") == is_match
