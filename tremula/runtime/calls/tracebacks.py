"""Describe an exception without the frames that only called the user's function."""

import os
import re
from pathlib import Path
from traceback import TracebackException, extract_tb, format_exception_only
from types import FrameType, TracebackType
from typing import Final

from tremula.errors import Malformed
from tremula.limits.events import ERROR_BYTES_MAX
from tremula.runtime.api.exceptions import Stopped
from tremula.values.encoding import keep_tail, shorten

_OWN_FOLDER: Final = f"{Path(__file__).parents[2]}{os.sep}"
_LAST_FRAMES: Final = 3
TRACEBACK_BYTES_MAX: Final = 16 * 1024  # of a failed attempt, in a node's log
shows_folders = True
"""The simulator clears this, because the size of a stored error affects its virtual time."""


def user_traceback(error: BaseException) -> TracebackType | None:
    """Return the traceback from the first frame outside this package."""
    entry = error.__traceback__
    while entry is not None and _is_own(entry.tb_frame):
        entry = entry.tb_next
    if isinstance(error, Stopped):
        _drop_signal_handler(entry)
    return entry


def _drop_signal_handler(entry: TracebackType | None) -> None:
    """End a traceback at the last frame outside this package, which is where the code waited."""
    last = entry
    while entry is not None:
        if not _is_own(entry.tb_frame):
            last = entry
        entry = entry.tb_next
    if last is not None:
        last.tb_next = None


def _is_own(frame: FrameType) -> bool:
    is_outcome = frame.f_globals.get("__name__") == "outcome._impl"  # re-raises a workflow's error
    return is_outcome or frame.f_code.co_filename.startswith(_OWN_FOLDER)


def error_text(error: str | BaseException) -> str:
    """Format an error for storage: for an exception, its message and its first and last frames."""
    if isinstance(error, BaseException):
        details = TracebackException(type(error), error, user_traceback(error))
        summary = "".join(details.format_exception_only()).strip()
        frames = details.stack.format()
        if len(frames) > 1 + _LAST_FRAMES:
            frames[1:-_LAST_FRAMES] = ["  ...\n"]
        error = f"{summary}\n{_with_paths(''.join(frames))}".rstrip()
    if not isinstance(error, str):
        raise Malformed(f"error: expected a string or an exception, got {error!r}")
    return shorten(error, ERROR_BYTES_MAX)


def error_line(error: BaseException) -> str:
    """Format an exception and its last frames in one line, for tables and structured logs."""
    summary = "".join(format_exception_only(error)).strip()
    frames = extract_tb(user_traceback(error))[-_LAST_FRAMES:]
    where = " < ".join(
        f"{_path(each.filename)}:{each.lineno} {each.name}" for each in reversed(frames)
    )
    return f"{summary} [{where}]" if where else summary


def full_traceback(error: BaseException) -> str:
    """Format an exception as Python does, with its causes."""
    lines = TracebackException(type(error), error, user_traceback(error)).format()
    return keep_tail(_with_paths("".join(lines)).rstrip(), TRACEBACK_BYTES_MAX)


def _path(file: str) -> str:
    return file if shows_folders else os.path.basename(file)


def _with_paths(traceback: str) -> str:
    return re.sub(r'(?<=  File ").*(?=", line )', lambda found: _path(found[0]), traceback)
