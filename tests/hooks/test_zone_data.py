"""The newer of the system's time zone data and the `tzdata` package is used."""

import shutil
import zoneinfo
from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path

import pytest
import tzdata

from hooks import zone_data


@pytest.fixture
def system(tmp_path: Path) -> Iterator[Path]:
    """Provide system data in which Riga is at UTC."""
    (tmp_path / "Europe").mkdir()
    shutil.copy(Path(tzdata.__file__).with_name("zoneinfo") / "UTC", tmp_path / "Europe/Riga")
    before = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([tmp_path])
    yield tmp_path
    zoneinfo.reset_tzpath(before)
    zone_data.reload()


def test_the_newer_data_wins_after_each_update(system: Path) -> None:
    """A zone that the newer data lacks comes from the older."""
    package = tzdata.IANA_VERSION
    for version, used, hours in [("2020a", package, 2), ("2999a", "2999a", 0), ("?", package, 2)]:
        (system / "tzdata.zi").write_text(f"# version {version}\n")
        zone_data.reload()
        offset = zone_data.load("Europe/Riga").utcoffset(datetime(2020, 1, 1))
        assert (zone_data.version(), offset) == (used, timedelta(hours=hours))
        assert zone_data.load("Asia/Tokyo").key == "Asia/Tokyo"


@pytest.mark.parametrize("name", ["", "Europe", "leapseconds", "/etc/localtime", "../zoneinfo/UTC"])
def test_other_files_are_not_zones(name: str) -> None:
    """Folders, other data files and paths are unknown names."""
    with pytest.raises(ValueError, match="no time zone"):
        zone_data.load(name)
