"""The backup file: what was written is read back, and any damage is refused."""

import hashlib
import io
import random
import stat
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from cluster.features.backup import archive
from cluster.features.backup.archive import BackupError, Manifest, PassphraseError

MANIFEST = Manifest(
    cluster_id="c", cluster_name="prod", node="a", version="1", created_ms=5, revision=7,
    applied_index=9, entry_version=10, state_bytes=0,
)  # fmt: skip
SMALL = b"state " * 100
either = pytest.mark.parametrize("passphrase", [None, b"secret"], ids=["plain", "encrypted"])


@pytest.fixture(autouse=True)
def _derive_each_key_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "_derive_key", cache(archive._derive_key))


def packed(state: bytes, passphrase: bytes | None = None, size: int | None = None) -> bytes:
    stream, compressor = io.BytesIO(), archive.new_compressor()
    manifest = replace(MANIFEST, state_bytes=len(state) if size is None else size)
    writer = archive.ArchiveWriter(stream.write, manifest, passphrase)
    writer.write(compressor.compress(state) + compressor.flush())
    writer.finish()
    return stream.getvalue()


def with_new_checksum(data: bytes) -> io.BytesIO:
    return io.BytesIO(data[:-32] + hashlib.sha256(data[:-32]).digest())


@pytest.mark.slow
@either
def test_a_state_is_unpacked_as_it_was(tmp_path: Path, passphrase: bytes | None) -> None:
    """A state of several chunks is read back into a private file."""
    state = random.Random(1).randbytes(2_500_000) + bytes(5_000_000) + SMALL
    data, target = packed(state, passphrase), tmp_path / "state.db"
    manifest = archive.unpack(io.BytesIO(data), target, passphrase)
    assert manifest == replace(MANIFEST, state_bytes=len(state), encrypted=bool(passphrase))
    assert target.read_bytes() == state
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert (state[:100] in data) == (passphrase is None)


@either
def test_every_truncation_extension_and_bit_flip_is_refused(
    passphrase: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Damage is never reported as a wrong passphrase."""
    # Each flip in the salt would cost a key derivation.
    monkeypatch.setattr(
        archive, "_derive_key", lambda *parts: hashlib.sha256(b"".join(parts)).digest()
    )
    data = packed(SMALL, passphrase)
    damaged = [data[:size] for size in range(len(data))] + [data + b"\0", data + data]
    for bit in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[bit // 8] ^= 1 << bit % 8
        damaged.append(bytes(flipped))
    for each in damaged:
        with pytest.raises(BackupError) as caught:
            archive.verify(io.BytesIO(each), passphrase)
        assert not isinstance(caught.value, PassphraseError)


@pytest.mark.slow
@pytest.mark.parametrize("passphrase", [None, b"wrong"])
def test_a_bad_passphrase_leaves_no_file(tmp_path: Path, passphrase: bytes | None) -> None:
    """An intact file with a missing or wrong passphrase has its own error."""
    with pytest.raises(PassphraseError):
        archive.unpack(io.BytesIO(packed(SMALL, b"secret")), tmp_path / "state.db", passphrase)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_is_no_part_of_a_passphrase(
    encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A backup of format 10 uses the file's bytes, and opens with that file."""
    monkeypatch.setattr(
        archive, "_derive_key", lambda *parts: hashlib.sha256(b"".join(parts)).digest()
    )
    content, plain = "\ufeffsécret\r\n".encode(encoding), "sécret".encode()
    assert archive.checked_passphrase(content) == plain
    released = content.removesuffix(b"\n").removesuffix(b"\r")
    for used, given in ((plain, content), (released, content), (b"\xef\xbb\xbf" + plain, plain)):
        assert archive.verify(io.BytesIO(packed(SMALL, used)), given).encrypted
    with pytest.raises(ValueError, match="1 to 4096 bytes"):
        archive.checked_passphrase("\ufeff\r\n".encode(encoding))


@pytest.mark.parametrize("key", [b"a\0b\0", b"\xff\xfe\0\xd8\1", b" two words "])
def test_other_passphrases_are_used_as_they_are(key: bytes) -> None:
    """A file may hold random bytes."""
    assert archive.checked_passphrase(key + b"\r\n") == key


@pytest.mark.slow
def test_encryption_authenticates_the_manifest() -> None:
    """A new checksum does not hide a changed manifest."""
    forged = packed(SMALL, b"secret").replace(b'"revision": 7', b'"revision": 8')
    with pytest.raises(PassphraseError):
        archive.verify(with_new_checksum(forged), b"secret")


def test_unknown_manifest_fields_are_ignored() -> None:
    """A later release may add fields without a new format."""
    later = packed(SMALL).replace(b'"revision"', b'"later": [], "revision"')
    assert archive.verify(with_new_checksum(later)).revision == 7


def test_no_more_is_unpacked_than_the_manifest_announces() -> None:
    """A small file cannot fill the disk unexpectedly."""
    written: list[bytes] = []
    with pytest.raises(BackupError):
        archive.verify(io.BytesIO(packed(bytes(50 << 20), size=10)), write=written.append)
    assert not written
