"""The workflow step that is running, which a job's context needs without importing workflows."""

from contextvars import ContextVar
from typing import Any, Final

CURRENT_STEP: Final[ContextVar[Any]] = ContextVar("step", default=None)
