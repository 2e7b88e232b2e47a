"""Apply an update to a webhook's definition, much like a JSON merge patch. Pure code, no I/O."""

from collections.abc import Mapping
from typing import Any, Final

from tremula.errors import Malformed

TABLES: Final = ("headers", "selector")
"""The settings that have fields of their own."""


def merge_tables(
    known: Mapping[str, Any], changes: Mapping[str, Any], replace: object
) -> dict[str, Any]:
    """Return `changes` with whole tables. Raises Malformed.

    A table keeps the known fields that it does not name, unless it is empty or in `replace`. A
    field of None is removed.
    """
    if not isinstance(replace, list) or not all(key in TABLES for key in replace):
        raise Malformed(f"replace: expected a list of tables, which are {' and '.join(TABLES)}")
    merged = dict(changes)
    for key in TABLES:
        if isinstance(given := changes.get(key), Mapping):
            kept = known.get(key, {}) if given and key not in replace else {}
            fields = {
                str(name).lower() if key == "headers" else name: (name, value)
                for name, value in (*kept.items(), *given.items())
            }
            merged[key] = {name: text for name, text in fields.values() if text is not None} or None
    return merged
