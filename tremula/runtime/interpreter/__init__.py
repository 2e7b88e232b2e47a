"""This process's modules and open files, and what its forks inherit."""

from typing import Final

FILES_VARIABLE: Final = "_TREMULA_WORKER_FILES"
"""Has the descriptors of `SharedFiles`. Windows can import this, unlike `protocol`."""
