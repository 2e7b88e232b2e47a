"""All keys of a configuration file, for the reference and for comparing releases."""

from collections.abc import Iterator, Mapping
from typing import Final

from cluster.core.config.models import NODE_SECTIONS
from hooks.configuration.config import SECTION_KEYS
from hooks.configuration.tables import ConfigKey, other_names, table

FILE_KEYS: Final[Mapping[str, ConfigKey]] = {
    **NODE_SECTIONS,
    "hooks": ConfigKey(table(dict, SECTION_KEYS), "Handlers, schedules and veto rules."),
}


def key_paths(keys: Mapping[str, ConfigKey] = FILE_KEYS, prefix: str = "") -> Iterator[str]:
    """Yield the dotted path of every table and key, in each of its spellings."""
    yield from (prefix + name for name in (*keys, *other_names(keys)))
    for name, key in keys.items():
        yield from key_paths(key.parser.keys or {}, f"{prefix}{name}.")
