"""The base class for the settings of one handler type.

To add a type, subclass `TypeSettings` in a new module and add a member to `HandlerType`. Each field
that is declared with `setting` is a configuration key. Pure code, no I/O.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from functools import cache
from typing import Any, ClassVar, Final, Self

from hooks.configuration.tables import ConfigKey, TableReader, keys_of
from hooks.configuration.terms import OrderBy, Scope

KEYS_PATTERN: Final = "hooks.kv.*"
PREFIX_BYTES_MAX: Final = 1_024  # the limit of any key
_cached_keys_of: Final[Callable[[Any], Mapping[str, ConfigKey]]] = cache(keys_of)


@dataclass(frozen=True, slots=True, kw_only=True)
class TypeSettings:
    """The settings that only handlers of one type have."""

    required_key: ClassVar[str]  # every handler of the type must set it

    @classmethod
    def of(cls, settings: TypeSettings | None) -> Self:
        """Narrow the settings of a handler that is known to have this type."""
        assert isinstance(settings, cls), f"expected {cls.__name__}, got {settings}"
        return settings

    @classmethod
    def declared_keys(cls) -> Mapping[str, ConfigKey]:
        """Return the configuration keys of this type."""
        return _cached_keys_of(cls)

    def for_host(self) -> dict[str, Any]:
        """Return what the handler host receives with each attempt of a built-in function."""
        return asdict(self)

    @classmethod
    def add_defaults(cls, values: dict[str, Any]) -> None:
        """Add this type's defaults for the keys that all handlers have."""

    @classmethod
    def check(cls, reader: TableReader) -> None:
        """Report keys that contradict each other in a handler of this type."""

    def paths(self) -> dict[str, str]:
        """Return the file paths that are set, by key."""
        return {
            name: path
            for name, key in self.declared_keys().items()
            if key.parser.is_path and (path := getattr(self, name))
        }

    def secret_paths(self) -> list[str]:
        """Return the paths of the files that hold the handler's secrets."""
        keys = self.declared_keys()
        return [path for name, path in self.paths().items() if keys[name].is_secret]


def has_one_partition(values: Mapping[str, Any]) -> bool:
    """Return whether a handler has a single partition by default."""
    return values.get("order_by") is OrderBy.HANDLER or values.get("scope") is Scope.LEADER


def key_filter(prefix: str) -> str:
    """Return the condition that limits a `KEYS_PATTERN` handler to the keys with a prefix."""
    return f"event.key != null && event.key.startsWith({json.dumps(prefix, ensure_ascii=False)})"
