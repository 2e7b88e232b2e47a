"""Which files a handler may write, what it preserves, and how it writes one it cannot replace."""

import errno
import os
from pathlib import Path

import pytest

from hooks.handlers.managed_file import TargetFile, update_file
from hooks.handlers.renderers import MARK

GENERATED = MARK + b"h: changes are overwritten.\n10.0.0.1\ta\n"
BLOCK = b"# Begin of h.\n10.0.0.1\ta\n# End of h.\n"
TARGETS = b'[\n  {\n    "targets": [\n      "a:1"\n    ],\n    "labels": {}\n  }\n]\n'
NEWER = TARGETS.replace(b"a:1", b"b:1")
KEY = b"-----BEGIN PRIVATE KEY-----\n"


def target_at(path: Path, **fields: object) -> TargetFile:
    return TargetFile(str(path), "n.h")._replace(**fields)  # type: ignore[arg-type]


@pytest.mark.parametrize("found", [KEY, b'[node]\nname = "a"\n', b"127.0.0.1 localhost\n", TARGETS])
@pytest.mark.parametrize("content", [GENERATED, NEWER])
def test_foreign_file_is_not_overwritten(tmp_path: Path, found: bytes, content: bytes) -> None:
    """A file that no handler wrote is left unchanged, unless the handler is set to overwrite it."""
    path = tmp_path / "file"
    path.write_bytes(found)
    with pytest.raises(OSError, match="was not written by a handler"):
        update_file(target_at(path, has_marker=content is GENERATED), content)
    assert path.read_bytes() == found
    assert os.listdir(tmp_path) == ["file"]
    assert update_file(target_at(path, overwrites=True), content)
    assert path.read_bytes() == content


@pytest.mark.parametrize("found", [None, b"", b" \n", b"[]\n"])
def test_empty_file_is_written(tmp_path: Path, found: bytes | None) -> None:
    """An empty placeholder file is treated like a missing one and is written."""
    path = tmp_path / "file"
    if found is not None:
        path.write_bytes(found)
    assert update_file(target_at(path), GENERATED)
    assert not update_file(target_at(path), GENERATED)
    assert path.read_bytes() == GENERATED


def test_json_file_is_recognized_by_its_marker_file(tmp_path: Path) -> None:
    """With a marker file beside it, a JSON list is the handler's, but other content is not."""
    path = tmp_path / "file"
    bare = target_at(path, has_marker=False)
    assert update_file(bare, TARGETS)
    assert sorted(os.listdir(tmp_path)) == [".file.tremula", "file"]
    for changed in (b'[{"targets": []}]', NEWER[:20]):
        path.write_bytes(changed)
        assert update_file(bare, TARGETS)
    path.write_bytes(KEY)
    with pytest.raises(OSError, match="was not written by a handler"):
        update_file(bare, TARGETS)


def test_file_with_the_expected_content_is_adopted(tmp_path: Path) -> None:
    """A file with the right content is adopted, so that nodes on one machine can share it."""
    path = tmp_path / "file"
    path.write_bytes(TARGETS)
    assert not update_file(target_at(path, has_marker=False), TARGETS)
    assert update_file(target_at(path, has_marker=False), NEWER)


def test_file_from_an_older_release_is_still_updated(tmp_path: Path) -> None:
    """An upgraded node recognizes its old file by the format, and afterwards by the marker file."""
    path = tmp_path / "file"
    upgraded = target_at(path, has_marker=False, may_lack_marker=True)
    path.write_bytes(TARGETS.replace(b"  ", b" "))
    with pytest.raises(OSError, match="was not written by a handler"):
        update_file(upgraded, NEWER)
    path.write_bytes(TARGETS)
    assert update_file(upgraded, NEWER)
    assert update_file(target_at(path, has_marker=False), TARGETS)


@pytest.mark.parametrize("mode", [None, 0o600])
def test_mode_and_owner_are_preserved(tmp_path: Path, mode: int | None) -> None:
    """A rewritten file keeps its owner, and keeps its mode unless the handler sets one."""
    path = tmp_path / "file"
    path.write_bytes(GENERATED)
    path.chmod(0o640)
    owner = (1234, 4321) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(path, *owner)
    assert update_file(target_at(path, mode=mode), GENERATED + b"10.0.0.2\tb\n")
    status = path.stat()
    assert (status.st_uid, status.st_gid) == owner
    assert status.st_mode & 0o777 == (mode or 0o640)


def test_block_preserves_the_other_lines(tmp_path: Path) -> None:
    """A managed block is first appended to the file and later replaced in place."""
    path = tmp_path / "hosts"
    path.write_bytes(b"127.0.0.1 localhost")
    shared = target_at(path, is_block=True)
    assert update_file(shared, BLOCK)
    assert not update_file(shared, BLOCK)
    assert path.read_bytes() == b"127.0.0.1 localhost\n" + BLOCK
    path.write_bytes(path.read_bytes() + b"10.9.9.9 other\n")
    newer = BLOCK.replace(b"\ta", b"\tb")
    assert update_file(shared, newer)
    assert path.read_bytes() == b"127.0.0.1 localhost\n" + newer + b"10.9.9.9 other\n"
    path.write_bytes(b"127.0.0.1 localhost\n" + BLOCK[:20])
    with pytest.raises(OSError, match="the first or the last line of the handler's block"):
        update_file(shared, BLOCK)


def test_concurrent_change_is_not_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file that changes after the handler has read it is read again."""
    path = tmp_path / "hosts"
    path.write_bytes(b"127.0.0.1 localhost\n")
    sync = os.fsync

    def interrupted(descriptor: int) -> None:
        monkeypatch.setattr(os, "fsync", sync)
        path.write_bytes(b"127.0.0.1 localhost\n10.9.9.9 other\n")

    monkeypatch.setattr(os, "fsync", interrupted)
    assert update_file(target_at(path, is_block=True), BLOCK)
    assert path.read_bytes() == b"127.0.0.1 localhost\n10.9.9.9 other\n" + BLOCK


@pytest.mark.parametrize("content", [GENERATED + b"10.0.0.2\tb\n", GENERATED[:-11]])
def test_mounted_file_is_written_in_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    """A file that is a mount point cannot be replaced by a rename, so it is written in place."""
    path = tmp_path / "file"
    path.write_bytes(GENERATED)
    before = path.stat().st_ino

    def busy(source: str, target: str) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    monkeypatch.setattr(os, "rename", busy)
    assert update_file(target_at(path, mode=0o600), content)
    assert path.read_bytes() == content
    assert (path.stat().st_ino, path.stat().st_mode & 0o777) == (before, 0o600)
    assert os.listdir(tmp_path) == ["file"]
