"""Load time zones from the newest data on this machine: the system's, or the `tzdata` package.

`ZoneInfo(name)` always prefers the system's data, even if that is years older.
"""

import re
import zoneinfo
from functools import lru_cache
from importlib import resources
from pathlib import Path
from typing import Final

_VERSION_FILES: Final = ("tzdata.zi", "+VERSION")  # on Linux; on macOS and the BSDs
_VERSION: Final = re.compile(r"[0-9]{4}[a-z]+")  # these sort alphabetically: 2026a, 2026z, 2026za
_NAME: Final = re.compile(r"[\w+-]+(?:/[\w+-]+)*", re.ASCII)  # cannot leave its folder
_CACHED_MAX: Final = 1_024  # the database has about 600 zones


@lru_cache(_CACHED_MAX)
def load(name: str) -> zoneinfo.ZoneInfo:
    """Return a zone from the newest data that has it. Raises ValueError for an unknown name."""
    for folder in _folders() if _NAME.fullmatch(name) else ():
        try:
            with (folder / name).open("rb") as file:
                return zoneinfo.ZoneInfo.from_file(file, key=name)
        except OSError, ValueError:  # missing here, or not a zone
            continue
    raise ValueError(f'there is no time zone "{name}"; one is "Europe/Riga"')


def reload() -> None:
    """Forget the loaded zones, so that an update of the data takes effect."""
    load.cache_clear()
    _folders.cache_clear()


def version() -> str:
    """Return the newest version, like `2026a`. Not cached: the data may change at any time."""
    return max(map(_version_of, _candidates())) or "unknown"


def _candidates() -> list[Path]:
    return [*map(Path, zoneinfo.TZPATH), Path(str(resources.files("tzdata")), "zoneinfo")]


@lru_cache(1)
def _folders() -> list[Path]:
    """Return the newest data first. The system wins a tie, and data without a version is last."""
    return sorted(_candidates(), key=_version_of, reverse=True)


def _version_of(folder: Path) -> str:
    for name in _VERSION_FILES:
        try:
            with (folder / name).open(encoding="utf-8", errors="replace") as file:
                if found := _VERSION.search(file.readline(100)):
                    return found[0]
        except OSError:
            continue
    return ""
