"""Programs written against the last release keep working. See README.md in this folder."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.ports import free_port_numbers
from tests.surface.entries import Surface, find_breaks

FOLDER = Path(__file__).parent


@pytest.mark.slow
def test_the_public_surface_has_only_grown() -> None:
    """The collector reports everything that it reported for the release."""
    command = [sys.executable, FOLDER, *map(str, free_port_numbers(4))]
    collected = subprocess.run(command, capture_output=True, text=True, check=False)
    assert collected.returncode == 0, collected.stderr
    released = Surface.parse((FOLDER / "snapshot.txt").read_text())
    breaks = list(find_breaks(released, Surface.parse(collected.stdout)))
    assert not breaks, "\n".join(["incompatible changes:", *breaks])


@pytest.mark.parametrize(
    ("old", "new", "is_break"),
    [
        ("name role |", "name role address |", False),
        ("name role |", "name address role |", True),
        ("name role |", "name |", True),
        ("name dead_letters |", "name dead_letters_held |", True),
        ("key! | ttl=None", "key! level=1 | ttl=None wait=0", False),
        ("key! | ttl=None", "key='' ttl=None |", False),
        ("key='' |", "key! |", True),
        ("key! |", "key! | level!", True),
        ("key! |", "key!", True),
        ("ttl=None", "ttl=0", True),
        ("<value>:list", "<value>:tuple", True),
        ("leader:null", "leader:str term:number", False),
        ("leader:null", "term:number", True),
    ],
)
def test_only_additions_are_compatible(old: str, new: str, is_break: bool) -> None:
    """New columns go at the end, new arguments are optional, and nothing else may differ."""
    breaks = find_breaks(Surface.parse(f"subject => {old}"), Surface.parse(f"subject => {new}"))
    assert any(breaks) == is_break


def test_a_missing_subject_is_a_break() -> None:
    """A command, route or class that is gone is reported by name."""
    breaks = find_breaks(Surface.parse("command kv get =>"), Surface.parse("command kv read =>"))
    assert list(breaks) == ["command kv get: removed"]
