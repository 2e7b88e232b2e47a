"""All keys of a configuration file, for the reference and for comparing releases."""

from collections.abc import Iterator, Mapping
from typing import Final

from cluster.core.config.models import NODE_SECTIONS
from hooks.configuration.config import SECTION_KEYS
from hooks.configuration.tables import ConfigKey, table, written_names

FILE_KEYS: Final[Mapping[str, ConfigKey]] = {
    **NODE_SECTIONS,
    "hooks": ConfigKey(table(dict, SECTION_KEYS), "Handlers, schedules and veto rules."),
}


def key_paths(keys: Mapping[str, ConfigKey] = FILE_KEYS, prefix: str = "") -> Iterator[str]:
    """Yield the dotted path of every table and key that a file may have."""
    yield from (prefix + name for name in written_names(keys))
    yield from (prefix + name for name, key in keys.items() if key.accepts_field_name)
    for name, key in keys.items():
        yield from key_paths(key.parser.keys or {}, f"{prefix}{name}.")
