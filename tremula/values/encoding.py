"""Decode user-supplied files to text.

A file is UTF-8 unless its first bytes indicate otherwise: Windows editors write a byte-order mark,
and PowerShell writes UTF-16. Undecodable bytes are reported with their line. A caller that knows
the encoding can specify it.
"""

import codecs
import json
from collections.abc import Iterator
from typing import BinaryIO, Final, Protocol

CHUNK_BYTES: Final = 1 << 20
_BOM_ENCODINGS: Final = {"utf-8-sig", "utf-16", "utf-32"}  # `json`'s names for encodings with a BOM
_ARCHIVES: Final = (b"PK\x03\x04", b"\x1f\x8b", b"\xd0\xcf\x11\xe0")  # zip, gzip, old Excel
_EXCERPT_BYTES: Final = 20


class NotText(ValueError):
    """A file contains bytes that are invalid in its encoding."""

    def __init__(self, line: int, detail: str) -> None:
        super().__init__(line, detail)
        self.line = line
        self.detail = detail

    def __str__(self) -> str:
        return f"line {self.line} {self.detail}"


class TooLarge(ValueError):
    """An input that is larger than its limit."""


class Source(Protocol):
    """A file that is open for reading bytes."""

    def read1(self, size: int, /) -> bytes:
        """Return bytes as soon as any are available, or no bytes at the end of the file."""


def read_whole(file: BinaryIO, bytes_max: int) -> bytes:
    """Read a buffered, blocking file to its end. Raises TooLarge instead of returning a part."""
    data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise TooLarge(f"is larger than {bytes_max} bytes")
    return data


def shorten(text: str, bytes_max: int) -> str:
    """Cut a diagnostic to `bytes_max` bytes of UTF-8, and end it with "..." if it was cut."""
    encoded = text[: bytes_max + 1].encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return encoded[: bytes_max - 3].decode(errors="ignore") + "..."


def decode(data: bytes) -> str:
    """Decode a whole file. Raises NotText."""
    return "".join(_chunks(iter((data,)), None))


def decode_lines(data: bytes) -> str:
    """Decode a whole file, and convert CRLF and CR line endings to LF. Raises NotText."""
    return decode(data).replace("\r\n", "\n").replace("\r", "\n")


def decode_secret(data: bytes) -> str:
    """Decode a whole file without quoting its contents in errors."""
    try:
        return decode(data)
    except NotText as error:
        raise NotText(error.line, "is not text") from None


def decoded(file: Source, encoding: str | None = None) -> Iterator[str]:
    """Decode a file in chunks. A byte-order mark takes precedence over `encoding`.

    The text before invalid bytes is yielded before NotText is raised.
    """
    return _chunks(iter(lambda: file.read1(CHUNK_BYTES), b""), encoding)


def _chunks(source: Iterator[bytes], encoding: str | None) -> Iterator[str]:
    data = b""
    while len(data) < 4 and (more := next(source, b"")):
        data += more
    if data.startswith(_ARCHIVES):
        raise NotText(1, "is not text: unpack an archive, and save a workbook as CSV")
    name: str = json.detect_encoding(data)
    if name in _BOM_ENCODINGS:
        order = "-le" if data.startswith(codecs.BOM_UTF16_LE) else "-be"
        name = "utf-8" if name == "utf-8-sig" else name + order
        data = data.removeprefix("\ufeff".encode(name))
    elif encoding is not None:
        name = encoding
    decoder = codecs.getincrementaldecoder(name)()
    line = 1
    while True:
        try:
            text = decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(name)
            yield before
            raise NotText(line + before.count("\n"), _reason(error, name)) from None
        line += text.count("\n")
        yield text
        if not data:
            return
        data = next(source, b"")


def _reason(error: UnicodeDecodeError, name: str) -> str:
    problem = f"is not {name.upper()} text (byte 0x{error.object[error.start]:02X}"
    if name != "utf-8":
        return f"{problem})"
    begin = max(error.object.rfind(b"\n", 0, error.start) + 1, error.start - _EXCERPT_BYTES)
    around = error.object[begin : error.start + _EXCERPT_BYTES].splitlines()[0]
    return f'{problem}; as Windows-1252 it reads "{around.decode("cp1252", "replace").strip()}")'


def keep_tail(text: str, bytes_max: int) -> str:
    """Truncate `text` to `bytes_max`. Keep the end, which usually has the cause of a failure."""
    encoded = text.encode(errors="replace")
    if len(encoded) <= bytes_max:
        return encoded.decode()
    return "..." + encoded[3 - bytes_max :].decode(errors="ignore")
