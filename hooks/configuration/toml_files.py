"""Read a TOML file, and find the line of each key.

tomli reports the position of syntax errors, but not of values. `key_lines` scans text that tomli
has accepted, so it assumes valid input. It follows tables, keys, arrays and inline tables, and
skips values.
"""

import re
import unicodedata
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path as FilePath
from typing import Any, Final

import tomli

from hooks.configuration.terms import Path
from tremula.values.encoding import NotText, TooLarge, decode_lines, read_whole

FILE_BYTES_MAX: Final = 1 << 20  # a larger file is probably not a configuration

# Up to two quotes may stand just before the closing three.
_BASIC_STRING: Final = r'"{3}(?:\\.|[^"\\]++|")*?"{3,5}|"(?:\\.|[^"\\]++)*"'
_LITERAL_STRING: Final = r"'{3}.*?'{3,5}|'[^']*'"
_KEY: Final = re.compile(rf"{_BASIC_STRING}|{_LITERAL_STRING}|[\w-]+")
_SCALAR: Final = re.compile(rf"{_BASIC_STRING}|{_LITERAL_STRING}|[^,\]}}#\n]+", re.DOTALL)
_BLANK: Final = re.compile(r"(?:\s+|#.*)*")


@dataclass(eq=False)
class UnreadableFile(Exception):
    """A file cannot be read, decoded or parsed."""

    location: str  # FILE or FILE:LINE
    reason: str


def read_text(path: FilePath) -> str:
    """Read a configuration file, or one that it refers to. Raises UnreadableFile."""
    try:
        with path.open("rb") as file:
            return decode_lines(read_whole(file, FILE_BYTES_MAX))
    except TooLarge as error:
        raise UnreadableFile(str(path), str(error)) from None
    except OSError as error:
        raise UnreadableFile(str(path), f"cannot be read: {error.strerror}") from None
    except NotText as error:
        raise UnreadableFile(f"{path}:{error.line}", error.detail) from None


def read_toml(path: FilePath, text: str | None = None) -> tuple[dict[str, Any], dict[Path, int]]:
    """Return the table and `key_lines` of a file, or of `text` instead. Raises UnreadableFile."""
    text = read_text(path) if text is None else text
    try:
        return tomli.loads(text), key_lines(text)
    except tomli.TOMLDecodeError as error:
        raise UnreadableFile(f"{path}:{error.lineno}", _describe_syntax_error(error)) from None
    except RecursionError:
        raise UnreadableFile(str(path), "is nested too deeply") from None


def _describe_syntax_error(error: tomli.TOMLDecodeError) -> str:
    """Add the name of a character that looks like syntax, such as a curly quote, to the error."""
    character = error.doc[error.pos : error.pos + 1]
    name = "" if character.isascii() else unicodedata.name(character, "").lower()
    return f"is not TOML: {error.msg}" + (f" (found a {name})" if name else "")


def key_lines(text: str) -> dict[Path, int]:
    """Map the path of each table, key and array element in valid TOML to its line, from 1."""
    return _LineScanner(text).document()


def line_of(lines: dict[Path, int], path: Path) -> int | None:
    """Return the line of `path`, or of its nearest ancestor that is in the file."""
    for length in range(len(path), 0, -1):
        if (line := lines.get(path[:length])) is not None:
            return line
    return None


class _LineScanner:
    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0
        self._line = 1
        self._lines: dict[Path, int] = {}
        self._tables_in_array: dict[Path, int] = {}

    def document(self) -> dict[Path, int]:
        table: Path = ()
        self._skip(0)
        while self._position < len(self._text):
            if self._accept("["):
                table = self._header()
            else:
                self._pair(table)
        return self._lines

    def _header(self) -> Path:
        line, is_array = self._line, self._accept("[")
        path: Path = ()
        parts = list(self._dotted_key())
        for count, part in enumerate(parts, 1):
            path = (*path, part)
            if is_array and count == len(parts):
                self._tables_in_array[path] = self._tables_in_array.get(path, -1) + 1
                self._lines.setdefault(path, line)
            if path in self._tables_in_array:
                path = (*path, self._tables_in_array[path])
        self._accept("]]" if is_array else "]")
        self._lines.setdefault(path, line)
        return path

    def _pair(self, path: Path) -> None:
        for part in self._dotted_key():
            path = (*path, part)
            self._lines.setdefault(path, self._line)
        self._accept("=")
        self._value(path)

    def _dotted_key(self) -> Iterator[str]:
        while True:
            part = self._read(_KEY)
            yield part[1:-1] if part[0] in "\"'" else part
            if not self._accept("."):
                return

    def _value(self, path: Path) -> None:
        if self._accept("["):
            index = 0
            while not self._accept("]"):
                self._lines[(*path, index)] = self._line
                self._value((*path, index))
                self._accept(",")
                index += 1
        elif self._accept("{"):
            while not self._accept("}"):
                self._pair(path)
                self._accept(",")
        else:
            self._read(_SCALAR)

    def _accept(self, sign: str) -> bool:
        """Skip `sign` if it comes next."""
        if is_next := self._text.startswith(sign, self._position):
            self._skip(len(sign))
        return is_next

    def _read(self, token: re.Pattern[str]) -> str:
        found = token.match(self._text, self._position)
        assert found, "the text is valid TOML"
        self._skip(len(found[0]))
        return found[0]

    def _skip(self, length: int) -> None:
        """Skip a token, and the whitespace and comments after it."""
        blank = _BLANK.match(self._text, self._position + length)
        assert blank, "it matches nothing as well"
        self._line += self._text.count("\n", self._position, blank.end())
        self._position = blank.end()
