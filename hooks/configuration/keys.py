"""The keys of a handler table, for all handler types. Pure code, no I/O."""

from collections.abc import Mapping
from typing import Final

from hooks.configuration.definition import HandlerDefinition, HandlerType
from hooks.configuration.spellings import without_unit
from hooks.configuration.tables import ConfigKey, keys_of, written_name

KEYS: Final[Mapping[str, ConfigKey]] = {
    name: key
    for declaring in (HandlerDefinition, *(kind.settings for kind in HandlerType))
    for name, key in keys_of(declaring).items()
} | {"keys": keys_of(HandlerDefinition)["keys"]}  # `forward` declares it in its own way


def shared_name(key: str) -> str:
    """Return the name that guides and messages use for a key, which is the one that jobs have."""
    return written_name(key, KEYS[key]) if key in KEYS else without_unit(key)
