"""Check the order in which a handler has received its events."""

from collections.abc import Iterable, Mapping


def in_order(revisions: Iterable[int], keys: Mapping[int, str]) -> bool:
    """Return whether the first deliveries of each key's events are in log order."""
    newest: dict[str, int] = {}
    for revision in dict.fromkeys(revisions):
        key = keys[revision]
        if newest.get(key, 0) > revision:
            return False
        newest[key] = revision
    return True
