"""Detect other installed distributions that own one of Tremula's package names.

`cluster`, `hooks` and `pubsub` are common names (PyPubSub and Debian's python3-cluster use two of
them), so Tremula needs an environment of its own (ADR 0001). Two distributions with the same
package name overwrite each other's files without any warning.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from importlib.metadata import Distribution
from typing import Final

DISTRIBUTION: Final = "tremula"
_CLIENT: Final = "tremula-client"  # a subset of our files
_WORKLOADS: Final = "tremula-workloads"  # only adds files to `simulation`
PACKAGES: Final = ("cluster", "hooks", "pubsub", "simulation", "tremula")
_FILE_LISTS: Final = ("top_level.txt", "RECORD", "SOURCES.txt")
"""The metadata files that name a distribution's packages or files. The first one found counts."""
_OUR_PACKAGE: Final = re.compile(rf"\n({'|'.join(PACKAGES)})(?=\s|/.*\.py\b|\.py\b)")


@dataclass(frozen=True, slots=True, kw_only=True)
class Conflict:
    """Another distribution that owns one of our packages."""

    package: str
    distribution: str

    def __str__(self) -> str:
        if self.distribution == _CLIENT:
            return (
                f"{_CLIENT} and {DISTRIBUTION}, which contains it, overwrite each other's files: "
                f"run `pip uninstall {_CLIENT} {DISTRIBUTION}`, and install only one of them again"
            )
        return (
            f'the distribution "{self.distribution}" also owns the Python package "{self.package}" '
            f"in this environment: install Tremula into an environment of its own "
            f"(`pipx install --python python3.14 .` in a checkout), "
            f"or uninstall {self.distribution}"
        )


def conflicts(installed: Iterable[Distribution]) -> list[Conflict]:
    """Find other owners of our packages, given `importlib.metadata.distributions()`.

    `packages_distributions()` would create a path object for every installed file, which takes a
    quarter of a node's startup time.
    """
    found = dict.fromkeys(
        Conflict(package=package, distribution=distribution.name)
        for distribution in installed
        for package in _our_packages_in(distribution)
    )
    return [each for each in found if each.distribution.lower() not in (DISTRIBUTION, _WORKLOADS)]


def _our_packages_in(distribution: Distribution) -> list[str]:
    listing = next(filter(None, map(distribution.read_text, _FILE_LISTS)), "")
    return sorted(set(_OUR_PACKAGE.findall(f"\n{listing}\n")))
