"""The former name of `tremula.pytest_plugin`, kept for projects that load it explicitly.

pytest imports a plugin in every run, so a plugin inside a package called `simulation` would shadow
a user's folder of that name.
"""

from tremula.pytest_plugin import (
    pytest_addoption,
    pytest_configure,
    pytest_generate_tests,
    pytest_runtest_makereport,
    simulated_cluster,
)

__all__ = [
    "pytest_addoption",
    "pytest_configure",
    "pytest_generate_tests",
    "pytest_runtest_makereport",
    "simulated_cluster",
]
