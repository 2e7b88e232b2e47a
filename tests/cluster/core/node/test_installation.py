"""Tests for detecting other distributions that own Tremula's package names."""

from importlib.metadata import Distribution, distributions
from pathlib import Path

import pytest

from cluster.core.node.installation import conflicts


def install(folder: Path, name: str, file: str, listing: str) -> Distribution:
    (folder / "METADATA").write_text(f"Name: {name}\n")
    (folder / file).write_text(listing)
    return Distribution.at(folder)


@pytest.mark.parametrize(
    ("file", "listing"),
    [
        ("top_level.txt", "other\npubsub"),
        ("RECORD", "pubsub/__init__.py,,\r\npubsub/core/topics.py,,\r\n"),
        ("RECORD", "other.py,,\npubsub.py,,\n"),
        ("SOURCES.txt", "setup.py\npubsub/__init__.py\n"),
    ],
)
def test_other_owner_of_a_package_is_named(tmp_path: Path, file: str, listing: str) -> None:
    """A distribution that provides one of Tremula's packages is reported with a remedy."""
    (found,) = conflicts([install(tmp_path, "PyPubSub", file, listing)] * 2)
    assert (found.package, found.distribution) == ("pubsub", "PyPubSub")
    assert "pipx install --python python3.14 ." in str(found)


def test_similar_paths_are_no_conflict(tmp_path: Path) -> None:
    """Only top-level Python packages and modules with exactly our names count."""
    listing = "redis/cluster.py,,\nclusters/__init__.py,,\nhooks/pre-commit.sh,,\nhooks.pyi,,\n"
    assert conflicts([install(tmp_path, "other", "RECORD", listing)]) == []


def test_our_own_distribution_is_no_conflict(tmp_path: Path) -> None:
    """Tremula's own distribution is not a conflict, however its name is capitalised."""
    assert conflicts([install(tmp_path, "Tremula", "top_level.txt", "cluster\nhooks\n")]) == []


def test_this_environment_is_clean() -> None:
    """The environment that the tests run in has no conflict."""
    assert conflicts(distributions()) == []


def test_the_client_beside_the_server_is_a_conflict(tmp_path: Path) -> None:
    """Uninstalling only one of them would delete the files that they share."""
    (found,) = conflicts([install(tmp_path, "tremula-client", "RECORD", "tremula/errors.py,,\n")])
    assert "pip uninstall tremula-client tremula" in str(found)
