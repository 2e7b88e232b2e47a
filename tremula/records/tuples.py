"""Encode tuples as keys that the store orders like the tuples.

    pack(("user", 42, "ann@example.com")) == "user#2:42#ann@example.com#"

The encoding is a stored format and must never change. docs/reference/tuples.md specifies it.

Each element ends with `#`, which sorts before every character that an element contains. So a tuple
sorts before its extensions, and its key is a prefix of their keys and of no others. With `/` in
that role, `-` and `.` would need escapes, because they sort before it.
"""

from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote
from uuid import UUID

from tremula.protocol import prefix_range, raises_malformed

Element = str | int | bytes | UUID | bool
Key = Element | tuple[Element, ...]
"""A tuple, or one element that stands for the tuple of only itself."""

END: Final = "#"
_QUOTE: Final = "="  # the lowest first character of a string; other types start below it
_ESCAPES: Final = {code: f"%{code:02X}" for code in range(ord("%") + 1)}
_COMPLEMENT: Final = str.maketrans("0123456789", "9876543210")


@raises_malformed
def pack(key: Key) -> str:
    """Encode a tuple of strings, integers, bytes, UUIDs and booleans. Raises Malformed."""
    return "".join(_encode(each) + END for each in (key if isinstance(key, tuple) else (key,)))


@raises_malformed
def unpack(key: str) -> tuple[Element, ...]:
    """Decode a key. Raises Malformed unless `pack` produces exactly this key."""
    problem = f"the key {key!r} is not a packed tuple"
    try:
        elements = tuple(map(_decode, key.split(END)[:-1]))
    except ValueError:
        raise ValueError(problem) from None
    if pack(elements) != key:
        raise ValueError(problem)
    return elements


@dataclass(frozen=True, slots=True, init=False)
class Subspace:
    """The keys of a tuple and of its extensions. Use `prefix` for grants, watches and ranges."""

    prefix: str  # the string that all of its keys start with

    def __init__(self, key: Key = (), *, raw_prefix: str = "") -> None:
        """`raw_prefix`, such as "app/", precedes every key without being encoded."""
        object.__setattr__(self, "prefix", raw_prefix + pack(key))

    def __getitem__(self, key: Key) -> Subspace:
        """Return a nested subspace."""
        return Subspace(key, raw_prefix=self.prefix)

    __iter__ = None  # otherwise `__getitem__` would make it an endless sequence

    def __contains__(self, key: str) -> bool:
        return key.startswith(self.prefix)

    def pack(self, key: Key = ()) -> str:
        """Encode a tuple as a key in this subspace."""
        return self.prefix + pack(key)

    @raises_malformed
    def unpack(self, key: str) -> tuple[Element, ...]:
        """Decode a key of this subspace, and return the elements after the prefix."""
        if key not in self:
            raise ValueError(f"the key {key!r} is not in the subspace {self.prefix!r}")
        return unpack(key.removeprefix(self.prefix))

    def range(self, start: Key = (), end: Key = ()) -> tuple[str, str]:
        """Return bounds for `client.range`, from `start` up to but excluding `end`.

        An empty tuple leaves that side open, up to the edge of the subspace.
        """
        return self.pack(start), prefix_range(self.prefix)[1] if end == () else self.pack(end)


def _encode(element: object) -> str:
    match element:
        case str():
            element.encode()  # raises for a lone surrogate
            return (_QUOTE if element[:1] <= _QUOTE else "") + element.translate(_ESCAPES)
        case bool():
            return "+true" if element else "+false"
        case int():
            digits = str(abs(int(element)))
            nines, rest = divmod(len(digits), 9)
            text = f"{'9' * nines}{rest}:{digits}"  # the length comes first, so 9 sorts before 10
            return "-" + text.translate(_COMPLEMENT) if element < 0 else text
        case UUID():
            return f"+u{element}"
        case bytes():
            return f"+x{element.hex()}"
    raise TypeError(
        f"a tuple element must be a str, int, bytes, UUID or bool, got {type(element).__name__}"
    )


def _decode(text: str) -> Element:
    """Decode leniently. `unpack` validates the result by encoding it again."""
    if text >= _QUOTE:
        return unquote(text.removeprefix(_QUOTE))
    if text.startswith("+u"):
        return UUID(text[2:])
    if text.startswith("+x"):
        return bytes.fromhex(text[2:])
    if text.startswith("+"):
        return text == "+true"
    digits = text.partition(":")[2]
    return -int(digits.translate(_COMPLEMENT)) if text.startswith("-") else int(digits)
