"""The keys of a handler table, for all handler types. Pure code, no I/O."""

from collections.abc import Mapping
from typing import Final

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.tables import ConfigKey, keys_of

KEYS: Final[Mapping[str, ConfigKey]] = {
    name: key
    for declaring in (HandlerDefinition, *(kind.settings for kind in HandlerType))
    for name, key in keys_of(declaring).items()
} | {"keys": keys_of(HandlerDefinition)["keys"]}  # `forward` declares it in its own way


def shared_name(key: str) -> str:
    """Return the name that guides and messages use for a key, which is the one that jobs have."""
    spelling = KEYS[key].spelling if key in KEYS else None
    return key.replace("_ms", "", 1) if spelling is None else spelling.name
