"""This process's modules and open files, and what its forks inherit."""

from typing import Final

ROLE_VARIABLE: Final = "_TREMULA_WORKER_ROLE"
"""Says what a supervisor has started this process for. Windows can import this, not `protocol`."""
