"""The value types of a node's own configuration keys."""

from pathlib import Path
from typing import Final

from hooks.configuration.parsers import any_string, expected
from hooks.configuration.tables import TableReader, parser
from tremula.net.address import Address, parse_address

NAME_CHARACTERS_MAX: Final = 63  # one DNS label, because a node's name is also in its certificate


def name_problem(text: str) -> str | None:
    is_plain = text.isascii() and text.replace("-", "").replace("_", "").isalnum()
    if is_plain and text[0].isalnum() and len(text) <= NAME_CHARACTERS_MAX:
        return None
    kind = f"1 to {NAME_CHARACTERS_MAX} letters, digits, - and _, starting with a letter or digit"
    return expected(kind, text)


name: Final = any_string.checked(name_problem)


@parser("address")
def address(value: object, reader: TableReader) -> Address:
    """Accept `HOST:PORT` or `[IPV6]:PORT`."""
    if not isinstance(value, str):
        raise ValueError(expected("host:port in quotes", value))
    return parse_address(value)


@parser("path", is_path=True)
def file_path(value: object, reader: TableReader) -> Path:
    """Accept a path, and expand a leading `~`."""
    if not isinstance(value, str) or not value or "\0" in value:
        raise ValueError(expected("a path in quotes", value))
    if value[0] in "\"'$" or value[0].isspace():
        raise ValueError(
            f"{value!r} is used literally, so {value[0]!r} would be part of a file name: "
            "write the path itself, without quotes, variables or leading spaces"
        )
    try:
        return Path(value).expanduser()
    except RuntimeError:
        raise ValueError(f"unknown home directory in {value!r}: write the full path") from None
