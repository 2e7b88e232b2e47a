"""Run the programs in the client and indexes guides, and type-check the programs on all pages."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT

PROGRAMS = re.findall(
    r"```python\n(.*?)```", (ROOT / "docs/guides/client.md").read_text(), re.DOTALL
)
UNAVAILABLE = ("flask", "ca.crt")  # Tests have neither Flask nor certificates.
RUNNABLE = [program for program in PROGRAMS if not any(name in program for name in UNAVAILABLE)]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("[a-z]*.md"))]
BOUND_S = 120.0


@pytest.mark.slow
def test_the_programs_run(tmp_path: Path) -> None:
    """They run against a node, in the order of the page."""
    output = ""
    with running_node(tmp_path) as endpoint:
        for program in RUNNABLE:
            here = re.sub(r"127\.0\.0\.1:\d+[\d.:,]*", endpoint, program)
            (tmp_path / "program.py").write_text(here)
            result = subprocess.run(
                [sys.executable, "program.py"],
                cwd=tmp_path, capture_output=True, text=True, timeout=BOUND_S, check=False,
                env={"PYTHONPATH": str(ROOT)},
            )  # fmt: skip
            assert (result.returncode, result.stderr) == (0, ""), program
            output += result.stdout
    assert "b'hello' True" in output
    assert "Account(cents=500)\n['accounts/ann']\n1\n" in output
    assert "greeting b'hello'" in output
    assert "orders.created order-1 {'id': 1}" in output


def test_the_programs_of_the_indexes_guide_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """They print what their comments say."""
    page = (ROOT / "docs/guides/indexes.md").read_text()
    with running_node(tmp_path) as endpoint:
        monkeypatch.setenv("TREMULA_ENDPOINTS", endpoint)
        for program in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
            (tmp_path / "program.py").write_text(program)
            runpy.run_path(str(tmp_path / "program.py"))
    assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*  # (.*)", page)


@pytest.mark.slow
@pytest.mark.costly
def test_the_programs_pass_mypy_strict(tmp_path: Path) -> None:
    """They are checked against the installed distribution, like a user's programs."""
    if sys.prefix == sys.base_prefix:
        pytest.skip("Tremula is not installed in an environment")
    files: list[Path] = []
    for page in PAGES:
        programs = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
        for number, program in enumerate(programs):
            if not program.startswith(" ") and not any(name in program for name in UNAVAILABLE):
                module = re.sub(r"\W", "_", f"{page.relative_to(ROOT)}_{number}")
                files.append(tmp_path / f"{module}.py")
                files[-1].write_text(program)
    cache = ROOT / ".mypy_cache" / "users"
    excerpts = ["--disable-error-code=name-defined", "--disable-error-code=untyped-decorator"]
    result = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", *excerpts, "--cache-dir", cache, *files],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
