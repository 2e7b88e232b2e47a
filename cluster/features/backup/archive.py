"""The backup file (docs/reference/backup-format.md). Its format must not change.

    tremula-backup 1\\n     the format version
    {...}\\n                the manifest, as one line of JSON
    body                   a snapshot of `state.db` as one Zstandard frame, optionally encrypted
    32 bytes               the SHA-256 of everything before them

Writing and reading take one pass and constant memory, so both work on pipes. All functions block.
"""

import codecs
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any, BinaryIO, Final

from cluster.core.system.private_files import open_private
from tremula.values.encoding import NotText, decode

FORMAT: Final = 1
CHUNK_BYTES: Final = 1 << 20
MANIFEST_BYTES_MAX: Final = 1 << 16
PASSPHRASE_BYTES_MAX: Final = 4096
BOMS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_MAGIC: Final = b"tremula-backup "
_DIGEST_BYTES: Final = 32
_SALT_BYTES: Final = 16
_KEY_CHECK_BYTES: Final = _SALT_BYTES + 56  # the cipher's header commits to its key
_WINDOW_LOG_MAX: Final = 23  # a frame may make its reader allocate at most 8 MiB

Progress = Callable[[int, int], None]
"""Receives the bytes of the state that are done, and their total."""


class BackupError(Exception):
    """A backup cannot be read. The message continues a sentence that starts with its name."""


class PassphraseError(BackupError):
    """The file is intact, but its passphrase is missing or wrong."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """What a backup contains. It is never encrypted."""

    cluster_id: str
    cluster_name: str
    node: str
    version: str  # the release that took it
    created_ms: int
    revision: int
    applied_index: int
    entry_version: int
    state_bytes: int
    encrypted: bool = False


class ArchiveWriter:
    """Writes one backup, given its manifest and then the output of `new_compressor`."""

    def __init__(
        self, write: Callable[[bytes], object], manifest: Manifest, passphrase: bytes | None
    ) -> None:
        self.manifest = replace(manifest, encrypted=passphrase is not None)
        self.size = 0
        self._write = write
        self._digest = hashlib.sha256()
        self._encryptor = None
        header = b"%s%d\n%s\n" % (_MAGIC, FORMAT, json.dumps(asdict(self.manifest)).encode())
        self._emit(header)
        if passphrase is not None:
            from cryptography.cobblestone import Cobblestone256Encryptor  # slow to import

            salt = os.urandom(_SALT_BYTES)
            self._encryptor = Cobblestone256Encryptor(_derive_key(passphrase, salt), header)
            self._emit(salt)

    def write(self, compressed: bytes) -> None:
        self._emit(self._encryptor.update(compressed) if self._encryptor else compressed)

    def finish(self) -> None:
        """Write the checksum, without which no reader accepts the backup."""
        if self._encryptor:
            self._emit(self._encryptor.finalize())
        self._emit(self._digest.digest())

    def _emit(self, data: bytes) -> None:
        self._digest.update(data)
        self._write(data)
        self.size += len(data)


def new_compressor() -> zstd.ZstdCompressor:
    """Return a compressor for the body. The frame gets a checksum of the uncompressed state."""
    option = zstd.CompressionParameter
    return zstd.ZstdCompressor(options={option.compression_level: 1, option.checksum_flag: 1})


def unpack(
    stream: BinaryIO,
    target: Path,
    passphrase: bytes | None = None,
    progress: Progress = lambda done, total: None,
) -> Manifest:
    """Verify a backup, and write its state to the new file `target`, synced and with mode 0600.

    Raises BackupError or OSError, and then leaves no file.
    """
    with open(target, "xb", opener=open_private) as file:
        try:
            manifest = verify(stream, passphrase, progress, file.write)
            file.flush()
            os.fsync(file.fileno())
        except BaseException:
            target.unlink()
            raise
    return manifest


def verify(
    stream: BinaryIO,
    passphrase: bytes | None = None,
    progress: Progress = lambda done, total: None,
    write: Callable[[bytes], object] = len,
) -> Manifest:
    """Read a whole backup, and pass its state to `write`. Raises BackupError.

    `passphrase` is the content of its file, with any byte-order mark and final line break.
    """
    header, manifest = read_header(stream)
    body = _checked_body(stream, header)
    if manifest.encrypted:
        body = _decrypted(body, header, passphrase)
    done = 0
    for data in _decompressed(body):
        done += len(data)
        if done > manifest.state_bytes:
            raise _corrupt("its state is larger than its manifest says")
        write(data)
        progress(done, manifest.state_bytes)
    if done != manifest.state_bytes:
        raise _corrupt("its state is smaller than its manifest says")
    return manifest


def read_header(stream: BinaryIO) -> tuple[bytes, Manifest]:
    """Read the first two lines. Only `verify` proves that they are intact. Raises BackupError."""
    first = stream.readline(len(_MAGIC) + 10)
    if not (found := re.fullmatch(_MAGIC + rb"([1-9]\d*)\n", first)):
        if first and (_MAGIC + b"%d" % FORMAT).startswith(first):
            raise _corrupt("it ends in its first line")
        raise BackupError("is not a Tremula backup" if first else "is empty")
    if int(found[1]) != FORMAT:
        raise BackupError(
            f"has backup format {int(found[1])}, and this release reads format {FORMAT}: "
            "use a newer release, unless the file is corrupt"
        )
    second = stream.readline(MANIFEST_BYTES_MAX)
    try:
        return first + second, manifest_from(json.loads(second))
    except ValueError, RecursionError:
        raise _corrupt("its manifest is invalid") from None


def manifest_from(values: Any) -> Manifest:
    """Validate a manifest's fields, and ignore those of later releases. Raises ValueError."""
    for field in fields(Manifest):
        value = values.get(field.name) if isinstance(values, dict) else None
        if type(value) is not field.type or (isinstance(value, int) and value < 0):
            raise ValueError(f"{field.name} is missing or invalid")
    if values["created_ms"] >= 1 << 47:  # the year 6429
        raise ValueError("created_ms is not a time")
    return Manifest(**{field.name: values[field.name] for field in fields(Manifest)})


def read_passphrase(path: Path) -> bytes:
    """Return the passphrase in a file, for a new backup. Raises OSError or ValueError."""
    return checked_passphrase(read_passphrase_file(path))


def read_passphrase_file(path: Path) -> bytes:
    """Return the content of a passphrase file, or enough to see that it is too long."""
    with path.open("rb") as file:
        return file.read(PASSPHRASE_BYTES_MAX + 3)


def checked_passphrase(content: bytes) -> bytes:
    """Return the passphrase for a new backup. Raises ValueError for an invalid length."""
    passphrase = _passphrase_in(content)
    if not passphrase or len(_without_line_break(content)) > PASSPHRASE_BYTES_MAX:
        raise ValueError(f"a passphrase must have 1 to {PASSPHRASE_BYTES_MAX} bytes")
    return passphrase


def _passphrase_in(content: bytes) -> bytes:
    """Convert text with a byte-order mark to plain UTF-8. Anything else may be a binary key."""
    if content.startswith(BOMS):
        with suppress(NotText):
            content = decode(content).encode()
    return _without_line_break(content)


def _without_line_break(content: bytes) -> bytes:
    return content.removesuffix(b"\n").removesuffix(b"\r")


def _candidates(content: bytes) -> list[bytes]:
    """Return the passphrases to try. Up to format 10, a file's byte-order mark and encoding are
    part of the passphrase, and an editor may have removed the mark since."""
    passphrase = _passphrase_in(content)
    return [
        *dict.fromkeys((passphrase, _without_line_break(content), codecs.BOM_UTF8 + passphrase))
    ]


def _checked_body(stream: BinaryIO, header: bytes) -> Iterator[bytes]:
    """Yield what is between the header and the checksum, and then compare the checksum."""
    digest, held = hashlib.sha256(header), b""
    while data := stream.read(CHUNK_BYTES):
        data = held + data
        data, held = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
        digest.update(data)
        yield data
    if digest.digest() != held:
        raise _corrupt("its checksum does not match")


def _decrypted(body: Iterator[bytes], header: bytes, passphrase: bytes | None) -> Iterator[bytes]:
    """Yield the decrypted body, using the first form of the passphrase that the cipher accepts."""
    from cryptography.cobblestone import Cobblestone256Decryptor  # slow to import
    from cryptography.exceptions import InvalidTag

    problem = "is encrypted, and no passphrase was given"
    if passphrase is not None:
        problem = "cannot be decrypted: the passphrase is wrong, or the file was tampered with"
        start = b""
        while len(start) < _KEY_CHECK_BYTES and (data := next(body, None)) is not None:
            start += data
        for candidate in _candidates(passphrase):
            decryptor = Cobblestone256Decryptor(_derive_key(candidate, start[:_SALT_BYTES]), header)
            try:
                first = decryptor.update(start[_SALT_BYTES:])
            except InvalidTag:
                continue
            with suppress(InvalidTag):
                yield first
                yield from map(decryptor.update, body)
                yield decryptor.finalize()
                return
            break
    for _ in body:
        pass  # the checksum tells a damaged file from a wrong passphrase
    raise PassphraseError(problem)


def _decompressed(body: Iterator[bytes]) -> Iterator[bytes]:
    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}
    decompressor = zstd.ZstdDecompressor(options=options)
    try:
        for data in filter(None, body):
            yield decompressor.decompress(data, CHUNK_BYTES)
            while not (decompressor.needs_input or decompressor.eof):
                yield decompressor.decompress(b"", CHUNK_BYTES)
    except zstd.ZstdError:
        raise _corrupt("its state cannot be decompressed") from None
    except EOFError:
        raise _corrupt("it continues after the end of its state") from None
    if not decompressor.eof or decompressor.unused_data:
        raise _corrupt("its state does not end where the file does")


def _derive_key(passphrase: bytes, salt: bytes) -> bytes:
    """Stretch a passphrase, at a cost of 64 MiB. `hashlib` releases the GIL meanwhile."""
    return hashlib.scrypt(passphrase, salt=salt, n=1 << 16, r=8, p=2, maxmem=1 << 27, dklen=32)


def _corrupt(reason: str) -> BackupError:
    return BackupError(f"is truncated or corrupt: {reason}")
