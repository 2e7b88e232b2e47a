"""docs/guides/client.md is true: its programs run against a node, and have the types that it
promises, as those of all pages do."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.cli_node import running_node

ROOT = Path(__file__).parents[1]
PROGRAMS = re.findall(
    r"```python\n(.*?)```", (ROOT / "docs/guides/client.md").read_text(), re.DOTALL
)
OTHERS = ("flask", "ca.crt")  # what a test has not got
OURS = [program for program in PROGRAMS if not any(name in program for name in OTHERS)]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
BOUND_S = 120.0


def test_the_programs_run(tmp_path: Path) -> None:
    """One after the other, as somebody does who reads the page."""
    told = ""
    with running_node(tmp_path) as endpoint:
        for program in OURS:
            here = re.sub(r"127\.0\.0\.1:\d+[\d.:,]*", endpoint, program)
            (tmp_path / "program.py").write_text(here)
            ran = subprocess.run(
                [sys.executable, "program.py"],
                cwd=tmp_path, capture_output=True, text=True, timeout=BOUND_S, check=False,
                env={"PYTHONPATH": str(ROOT)},
            )  # fmt: skip
            assert (ran.returncode, ran.stderr) == (0, ""), program
            told += ran.stdout
    assert "b'hello' True" in told
    assert "greeting b'hello'" in told
    assert "orders.created order-1 {'id': 1}" in told


def test_the_programs_pass_mypy_strict(tmp_path: Path) -> None:
    """As programs of somebody who installed the distribution, from whichever page they are."""
    if sys.prefix == sys.base_prefix:
        pytest.skip("Tremula is not installed in an environment")
    files: list[Path] = []
    for page in PAGES:
        programs = re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)
        for number, program in enumerate(programs):
            if not program.startswith(" ") and not any(name in program for name in OTHERS):
                files.append(tmp_path / f"{page.stem.replace('-', '_')}_{number}.py")
                files[-1].write_text(program)
    cache = ROOT / ".mypy_cache" / "users"
    excerpts = ["--disable-error-code=name-defined", "--disable-error-code=untyped-decorator"]
    ran = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", *excerpts, "--cache-dir", cache, *files],
        cwd=tmp_path, capture_output=True, text=True, timeout=BOUND_S, check=False,
    )  # fmt: skip
    assert ran.returncode == 0, ran.stdout + ran.stderr
