"""Find the version of this machine's time zone data: the system's, or else that of `tzdata`."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Final
from zoneinfo import TZPATH

_FILES: Final = ("tzdata.zi", "+VERSION")  # on Linux; on macOS and the BSDs


def version() -> str:
    """Return a version like `2026a`, or "unknown". Not cached: the data may change at any time."""
    for folder in map(Path, TZPATH):
        for name in _FILES:
            try:
                with (folder / name).open(encoding="utf-8", errors="replace") as file:
                    return file.readline(100).split()[-1]
            except (OSError, IndexError):
                continue
        if (folder / "UTC").exists():
            return "unknown"
    return str(import_module("tzdata").IANA_VERSION)
