"""The settings that only handlers of one type have: what a type says of its keys.

A type is a subclass of `TypeSettings` in a module of its own, and a row of `HandlerType`. Each of
its fields is a key: `setting` names the parser beside the default, and nothing else lists it.
Deciding code.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import PurePath
from typing import Any, ClassVar, Final, Self, TypeVar

from hooks.configuration.parsers import Parser, TableReader
from hooks.configuration.terms import OrderBy, Scope

T = TypeVar("T")
KEYS_PATTERN: Final = "hooks.kv.*"
_PREFIX_BYTES_MAX: Final = 1_024  # as of any key


def setting(parser: Parser, default: T, *, is_path: bool = False, is_secret: bool = False) -> T:
    """The field of a key; a relative path counts from the folder of the file that it stands in."""
    metadata = {"parser": parser, "is_path": is_path, "is_secret": is_secret}
    return field(default=default, metadata=metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class TypeSettings:
    """Base of the settings of each type."""

    needed: ClassVar[str]  # the key that every handler of the type has

    @classmethod
    def of(cls, settings: "TypeSettings | None") -> Self:
        """The settings of a handler that is known to be of this type."""
        assert isinstance(settings, cls), f"{settings} are no {cls.__name__}"
        return settings

    @classmethod
    def parsers(cls) -> dict[str, Parser]:
        """The parser of each key."""
        return {each.name: each.metadata["parser"] for each in fields(cls) if each.metadata}

    def for_host(self) -> dict[str, Any]:
        """What a handler host is told with each attempt, if it brings the function itself."""
        return asdict(self)

    @classmethod
    def complete(cls, values: dict[str, Any]) -> None:
        """Add the defaults that handlers of the type have for the keys of all handlers."""

    @classmethod
    def relate(cls, reader: TableReader, values: Mapping[str, Any]) -> None:
        """Report what contradicts itself in the table of a handler of the type."""

    def pause_ms(self, attempt: int) -> int | None:
        """The pause after the failed `attempt` (from 1); None: as for every handler."""
        return None

    def paths(self) -> dict[str, str]:
        """Those that the handler names, by their keys."""
        return {
            each.name: path
            for each in fields(self)
            if each.metadata.get("is_path") and (path := getattr(self, each.name))
        }

    def secret_paths(self) -> list[str]:
        """Return the paths of the files that hold the handler's secrets."""
        secret = {each.name for each in fields(self) if each.metadata.get("is_secret")}
        return [path for key, path in self.paths().items() if key in secret]

    def at_folder(self, folder: str) -> Self:
        """The settings with their relative paths counted from `folder`."""
        paths = {key: str(PurePath(folder) / path) for key, path in self.paths().items()}
        return replace(self, **paths)


def has_one_partition(values: Mapping[str, Any]) -> bool:
    """Whether a handler has a single partition unless its table says otherwise."""
    return values.get("order_by") is OrderBy.HANDLER or values.get("scope") is Scope.LEADER


def prefix_problem(prefix: str) -> str | None:
    """What is wrong with a prefix of keys, or None."""
    if len(prefix.encode(errors="replace")) > _PREFIX_BYTES_MAX:
        return f"longer than {_PREFIX_BYTES_MAX} bytes"
    return None


def key_filter(prefix: str) -> str:
    """The condition of a handler of `KEYS_PATTERN` that wants the keys below a prefix alone."""
    return f"event.key != null && event.key.startsWith({json.dumps(prefix, ensure_ascii=False)})"
