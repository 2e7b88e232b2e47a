"""A file that a handler keeps up to date: whether it may write it, and how it does.

A typo in a path must not cost anybody a file. So what is found at the path decides:

    nothing, only blanks, or an empty list     written
    a handler's mark in its first line         replaced
    a note beside it, and it is still a list   replaced: JSON has no place for a mark
    exactly what would be written              from now on it has the note
    anything else                              refused, unless the handler says `overwrite`

Of a file with a block (`block`) only the handler's own lines are written; the others stay.

It is written to another file beside it, synced, and renamed into its place: whoever reads it finds
the old or the new content, whole, also after a power failure. Where that cannot be, since the file
is a mount, its folder takes no file, or its owner could not be kept, it is written in place.
"""

import errno
import os
import re
import stat
from typing import Final, NamedTuple

from hooks.handlers.renderers import MARK, is_bare_file_sd, with_block

MODE_DEFAULT: Final = 0o644
_ONE_LIST: Final = re.compile(rb"\s*\[\s*[{\]]")  # also of one that a crash left half written
_IN_PLACE: Final = (errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS)
_ATTEMPTS: Final = 5  # when others write the same file at the same time


class Target(NamedTuple):
    """Where a handler writes, and what it may do there."""

    path: str
    writer: str  # tells apart those who may write to one folder at a time
    mode: int | None = None  # None: that of the file that is there
    has_mark: bool = True  # the content says itself who made it
    is_block: bool = False  # the content is a block in a file of others
    overwrites: bool = False  # whoever made what is there
    was_bare: bool = False  # an older release may have made it, and left no note
    bytes_max: int = 1 << 22  # of what is there


class _Found(NamedTuple):
    """The file as it was when it was read."""

    content: bytes
    status: os.stat_result

    @property
    def mode(self) -> int:
        return stat.S_IMODE(self.status.st_mode)


class _Changed(Exception):
    """Somebody else wrote the file after it was read."""


def keep(target: Target, content: bytes) -> bool:
    """Bring the file up to date; returns False when it was. Raises OSError, also for a file that is
    not the handler's to write."""
    for _ in range(_ATTEMPTS):
        found = _find(target)
        wanted = content
        if target.is_block:
            try:
                wanted = with_block(b"" if found is None else found.content, content)
            except ValueError as error:
                raise OSError(str(error)) from None
        elif found is not None and not _is_ours(target, found.content, content):
            ways = "remove it, or set `overwrite = true`"
            if target.has_mark:
                ways += ", or `block = true` to keep only the handler's lines in it"
            raise OSError(f"no handler made what is there: {ways}")
        if not (target.has_mark or target.is_block or target.overwrites):
            _leave_note(target)
        mode = target.mode or (MODE_DEFAULT if found is None else found.mode)
        if found is not None and found.content == wanted and found.mode == mode:
            return False
        try:
            _write(target, wanted, mode, found)
        except _Changed:
            continue
        return True
    raise OSError("others go on changing it")


def _is_ours(target: Target, found: bytes, content: bytes) -> bool:
    if target.overwrites or found == content or found.strip() in (b"", b"[]"):
        return True
    if found.startswith(MARK):
        return True
    if _ONE_LIST.match(found) and os.path.lexists(_note_of(target.path)):
        return True
    return target.was_bare and is_bare_file_sd(found)


def _note_of(path: str) -> str:
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}.tremula")


def _leave_note(target: Target) -> None:
    """Say beside the file that a handler makes it; that the note is there is what counts."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        descriptor = os.open(_note_of(target.path), flags, MODE_DEFAULT)
    except FileExistsError:
        return
    with open(descriptor, "w") as file:
        name = os.path.basename(target.path)
        file.write(
            f"{name} is made by a handler, which replaces it as long as this note is here.\n"
        )


def _find(target: Target) -> _Found | None:
    """Read what is there; raises OSError for anything but a file that could be written."""
    try:
        status = os.lstat(target.path)
    except FileNotFoundError:
        return None
    if stat.S_ISLNK(status.st_mode):
        raise OSError("it is a symbolic link: name the file itself")
    if not stat.S_ISREG(status.st_mode):
        raise OSError("it is there, and is no plain file")
    descriptor = os.open(target.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    with open(descriptor, "rb") as file:
        status = os.fstat(descriptor)
        content = file.read(target.bytes_max + 1)
    if len(content) > target.bytes_max and not target.overwrites:
        raise OSError(f"it is there, and has more than {target.bytes_max} bytes")
    return _Found(content, status)


def _write(target: Target, content: bytes, mode: int, found: _Found | None) -> None:
    try:
        _replace(target, content, mode, found)
    except OSError as error:
        if found is None or error.errno not in _IN_PLACE:
            raise
        _write_in_place(target.path, content, mode, found)


def _replace(target: Target, content: bytes, mode: int, found: _Found | None) -> None:
    folder, name = os.path.split(target.path)
    beside = os.path.join(folder, f".{name}.{target.writer.replace('/', '_')}.new")
    try:
        os.unlink(beside)  # of a writer that died
    except FileNotFoundError:
        pass
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(beside, flags, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            if found is not None:
                _keep_owner(descriptor, target.path, found)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        if found is not None:
            _refuse_changed(target.path, found)
        os.rename(beside, target.path)
    except BaseException:
        os.unlink(beside)
        raise
    _sync_folder(folder or ".")


def _keep_owner(descriptor: int, path: str, found: _Found) -> None:
    """Give the new file to whom the old one belongs. Where that is not allowed, a file that can be
    written in place keeps its owner that way; any other becomes the node's own."""
    made, owner = os.fstat(descriptor), (found.status.st_uid, found.status.st_gid)
    if (made.st_uid, made.st_gid) == owner:
        return
    try:
        os.fchown(descriptor, *owner)
    except PermissionError:
        if os.access(path, os.W_OK):
            raise


def _refuse_changed(path: str, found: _Found) -> None:
    """Raise _Changed if others wrote since the file was read: that must not be lost."""
    try:
        now, before = os.lstat(path), found.status
    except FileNotFoundError:
        raise _Changed from None
    if (now.st_ino, now.st_size, now.st_mtime_ns) != (
        before.st_ino,
        before.st_size,
        before.st_mtime_ns,
    ):
        raise _Changed


def _write_in_place(path: str, content: bytes, mode: int, found: _Found) -> None:
    """A reader may see a part of it meanwhile. What was there comes back if the disk is full."""
    descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    with open(descriptor, "wb", buffering=0) as file:
        if found.mode != mode:
            os.fchmod(descriptor, mode)
        try:
            _write_all(file.fileno(), content)
        except OSError:
            _write_all(file.fileno(), found.content)
            raise


def _write_all(descriptor: int, content: bytes) -> None:
    written = 0
    while written < len(content):
        written += os.pwrite(descriptor, memoryview(content)[written:], written)
    os.ftruncate(descriptor, len(content))
    os.fsync(descriptor)


def _sync_folder(folder: str) -> None:
    """Let the renaming itself survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
