"""Decide whether a file handler may write its file, and write it safely.

A typo in a path must not destroy a file, so the decision depends on what is already there:

    nothing, only whitespace, or an empty list   written
    a handler's marker in the first line         replaced
    a list with a marker file next to it         replaced (JSON cannot hold a marker)
    anything with a marker file, for a template  replaced
    exactly what would be written                adopted: it gets the marker file
    anything else                                refused, unless the handler sets `overwrite`

With `block`, only the handler's own lines are written and the others are kept.

The content is written to a temporary file in the same directory, synced, and renamed. Readers see
either the complete old or the complete new content, even after a power failure. The file is written
in place instead if it is a mount point, its directory is not writable, or its owner could not be
preserved.
"""

import errno
import os
import re
import stat
from contextlib import suppress
from operator import attrgetter
from typing import Final, NamedTuple

from hooks.handlers.renderers import MARK, is_bare_file_sd, with_block

MODE_DEFAULT: Final = 0o644
# also matches a list that a crash left half written
_ONE_LIST: Final = re.compile(rb"\s*\[\s*[{\]]")
_WRITE_IN_PLACE_ERRORS: Final = (errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS)
_ATTEMPTS: Final = 5  # in case other processes write the file at the same time


class TargetFile(NamedTuple):
    """The file that a handler writes, and what the handler may do to it."""

    path: str
    writer: str  # distinguishes concurrent writers in one directory
    mode: int | None = None  # None keeps the existing file's mode
    has_marker: bool = True  # the content has a marker that names its handler
    is_template: bool = False  # the content can have any format
    is_block: bool = False  # the content is a block inside a shared file
    overwrites: bool = False  # replace the file regardless of who wrote it
    overwrite_hint: str = "set `overwrite = true`"  # how the user sets `overwrites`
    may_lack_marker: bool = False  # an existing file may be ours although it has no marker file
    bytes_max: int = 1 << 22  # the size limit for the existing file


class _ExistingFile(NamedTuple):
    """The file's content and metadata when it was read."""

    content: bytes
    status: os.stat_result

    @property
    def mode(self) -> int:
        return stat.S_IMODE(self.status.st_mode)


class _ConcurrentChange(Exception):
    """Another process wrote the file after it was read."""


def update_file(target: TargetFile, content: bytes) -> bool:
    """Bring the file up to date. Return False if it already was.

    Raises OSError on failure, including when the handler may not write this file.
    """
    for _ in range(_ATTEMPTS):
        existing, wanted, mode = _plan(target, content)
        if not (target.has_marker or target.is_block or target.overwrites):
            _create_marker(target)
        if existing is not None and existing.content == wanted and existing.mode == mode:
            return False
        try:
            _write(target, wanted, mode, existing)
        except _ConcurrentChange:
            continue
        return True
    raise OSError("another process keeps changing it")


def is_outdated(target: TargetFile, content: bytes) -> bool:
    """Return whether `update_file` would change the file's content. Raises OSError as that does."""
    existing, wanted, _ = _plan(target, content)
    return existing is None or existing.content != wanted


def write_candidate(target: TargetFile, content: bytes) -> str:
    """Write the future file next to the present one, and return its path. The caller removes it."""
    _, wanted, mode = _plan(target, content)
    folder, name = os.path.split(target.path)
    path = os.path.join(folder, f".{target.writer.replace('/', '_')}.check.{name}")
    with open(_create_temporary(path), "wb") as file:
        os.fchmod(file.fileno(), mode)
        file.write(wanted)
    return path


def is_reload_pending(target: TargetFile) -> bool:
    """Return whether the file has changed since the last successful reload command."""
    return os.path.lexists(_reload_marker_path(target))


def update_for_reload(target: TargetFile, content: bytes) -> bool:
    """Like `update_file`, but first record the pending reload, so that a crash cannot lose it."""
    path, was_pending = _reload_marker_path(target), is_reload_pending(target)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600))
    _sync_folder(os.path.dirname(path) or ".")
    try:
        return update_file(target, content)
    except OSError:
        if not was_pending and is_outdated(target, content):
            remove(path)
        raise


def clear_pending_reload(target: TargetFile) -> None:
    """Record that the reload command has succeeded."""
    remove(_reload_marker_path(target))


def remove(path: str) -> None:
    """Remove a file if it exists."""
    with suppress(FileNotFoundError):
        os.unlink(path)


def _plan(target: TargetFile, content: bytes) -> tuple[_ExistingFile | None, bytes, int]:
    """Return the existing file, and the whole content and the mode that it should have."""
    existing = _read_existing(target)
    if target.is_block:
        try:
            content = with_block(b"" if existing is None else existing.content, content)
        except ValueError as error:
            raise OSError(str(error)) from None
    elif existing is not None and not _is_ours(target, existing.content, content):
        remedies = f"remove it, or {target.overwrite_hint}"
        if target.has_marker:
            remedies += ", or `block = true` to keep only the handler's lines in it"
        raise OSError(f"the existing file was not written by a handler: {remedies}")
    return existing, content, target.mode or (MODE_DEFAULT if existing is None else existing.mode)


def _is_ours(target: TargetFile, existing: bytes, content: bytes) -> bool:
    if target.overwrites or existing == content or existing.strip() in (b"", b"[]"):
        return True
    if existing.startswith(MARK):
        return True
    has_our_format = target.is_template or _ONE_LIST.match(existing)
    if has_our_format and os.path.lexists(_marker_path(target.path)):
        return True
    return target.may_lack_marker and is_bare_file_sd(existing)


def _marker_path(path: str) -> str:
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}.tremula")


def _reload_marker_path(target: TargetFile) -> str:
    return f"{_marker_path(target.path)}-reload"


def _create_marker(target: TargetFile) -> None:
    """Create the marker file that shows a handler owns the file. Only its existence matters."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        descriptor = os.open(_marker_path(target.path), flags, MODE_DEFAULT)
    except FileExistsError:
        return
    with open(descriptor, "w") as file:
        name = os.path.basename(target.path)
        file.write(
            f"{name} is made by a handler, which replaces it as long as this note is here.\n"
        )


def _read_existing(target: TargetFile) -> _ExistingFile | None:
    """Read the existing file, if any. Raise OSError if it is a link, special or too large."""
    try:
        status = os.lstat(target.path)
    except FileNotFoundError:
        return None
    if stat.S_ISLNK(status.st_mode):
        raise OSError("it is a symbolic link: name the file itself")
    if not stat.S_ISREG(status.st_mode):
        raise OSError("it exists and is not a regular file")
    descriptor = os.open(target.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    with open(descriptor, "rb") as file:
        status = os.fstat(descriptor)
        content = file.read(target.bytes_max + 1)
    if len(content) > target.bytes_max and not target.overwrites:
        raise OSError(f"it exists and has more than {target.bytes_max} bytes")
    return _ExistingFile(content, status)


def _write(target: TargetFile, content: bytes, mode: int, existing: _ExistingFile | None) -> None:
    try:
        _replace(target, content, mode, existing)
    except OSError as error:
        if existing is None or error.errno not in _WRITE_IN_PLACE_ERRORS:
            raise
        _write_in_place(target.path, content, mode, existing)


def _replace(target: TargetFile, content: bytes, mode: int, existing: _ExistingFile | None) -> None:
    folder, name = os.path.split(target.path)
    temporary = os.path.join(folder, f".{name}.{target.writer.replace('/', '_')}.new")
    descriptor = _create_temporary(temporary)
    try:
        with open(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            if existing is not None:
                _keep_owner(descriptor, target.path, existing)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        if existing is not None:
            _check_unchanged(target.path, existing)
        os.rename(temporary, target.path)
    except BaseException:
        os.unlink(temporary)
        raise
    _sync_folder(folder or ".")


def _create_temporary(path: str) -> int:
    remove(path)  # left by a writer that crashed
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)


def _keep_owner(descriptor: int, path: str, existing: _ExistingFile) -> None:
    """Give the new file the old file's owner.

    If that is not permitted and the old file is writable, raise so that it is written in place.
    Otherwise the new file belongs to the node's user.
    """
    made, owner = os.fstat(descriptor), (existing.status.st_uid, existing.status.st_gid)
    if (made.st_uid, made.st_gid) == owner:
        return
    try:
        os.fchown(descriptor, *owner)
    except PermissionError:
        if os.access(path, os.W_OK):
            raise


def _check_unchanged(path: str, existing: _ExistingFile) -> None:
    """Raise _ConcurrentChange if the file changed since it was read, to keep that change."""
    try:
        now, before = os.lstat(path), existing.status
    except FileNotFoundError:
        raise _ConcurrentChange from None
    version = attrgetter("st_ino", "st_size", "st_mtime_ns")
    if version(now) != version(before):
        raise _ConcurrentChange


def _write_in_place(path: str, content: bytes, mode: int, existing: _ExistingFile) -> None:
    """Overwrite the file, and restore it if the disk is full. Readers may see partial content."""
    descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    with open(descriptor, "wb", buffering=0) as file:
        if existing.mode != mode:
            os.fchmod(descriptor, mode)
        try:
            _write_all(file.fileno(), content)
        except OSError:
            _write_all(file.fileno(), existing.content)
            raise


def _write_all(descriptor: int, content: bytes) -> None:
    written = 0
    while written < len(content):
        written += os.pwrite(descriptor, memoryview(content)[written:], written)
    os.ftruncate(descriptor, len(content))
    os.fsync(descriptor)


def _sync_folder(folder: str) -> None:
    """Sync the directory so that the rename survives a power failure."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
