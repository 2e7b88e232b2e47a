"""`cluster doctor` mentions a Python that was built without optimizations."""

from pathlib import Path

import pytest

from cluster.cli.maintenance.doctor import lacks_optimizations


@pytest.mark.parametrize(
    ("build", "prefix", "expected"),
    [
        ({"CONFIG_ARGS": "'--enable-shared'"}, "/opt/pyenv/versions/3.11.7", True),
        ({"CONFIG_ARGS": "'--enable-shared'"}, "/usr", False),
        ({"CONFIG_ARGS": "'--enable-optimizations' '--with-lto'"}, "/usr/local", False),
        ({"CONFIG_ARGS": "'--with-pydebug'", "Py_DEBUG": 1}, "/usr", True),
        ({}, "C:/Python311", False),
    ],
)
def test_only_a_slow_build_is_mentioned(build: dict, prefix: str, expected: bool) -> None:
    """Debian's Python is optimized, although its recorded options are like pyenv's."""
    assert lacks_optimizations(build, Path(prefix)) is expected
