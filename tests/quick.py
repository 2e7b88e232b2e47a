"""A pytest plugin for `./dev test --quick`: leave out the test modules that start processes or
whole nodes, as their imports and fixtures show."""

import re
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.harness.paths import ROOT

EXPENSIVE_IMPORT: Final = re.compile(
    r"^(import|from) (subprocess|simulation\.(node|testing)|cluster\.cli\.daemon"
    r"|hooks\.handlers\.(host|runners|shell)|hooks\.execution\.runtime|tests\.harness\.process_state)\b",
    re.MULTILINE,
)
NODE_FIXTURE: Final = re.compile(r"def test_\w+\([^)]*\b(endpoint|host_and_port):")
HELPER_IMPORT: Final = re.compile(
    r"^from ((?:benchmarks|proofs|tests)\.[\w.]+) import", re.MULTILINE
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--quick", action="store_true", help="start no processes and no whole nodes")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_module = collection_path.match("test_*.py")
    return (config.getoption("quick") and is_module and _is_expensive(collection_path)) or None


@cache
def _is_expensive(module: Path) -> bool:
    source = module.read_text()
    helpers = (ROOT / f"{name.replace('.', '/')}.py" for name in HELPER_IMPORT.findall(source))
    return bool(EXPENSIVE_IMPORT.search(source) or NODE_FIXTURE.search(source)) or any(
        _is_expensive(helper) for helper in helpers if helper.exists()
    )
