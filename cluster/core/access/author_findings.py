"""Findings of `cluster doctor` for stored definitions whose author lost its rights."""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import cache, partial
from itertools import islice
from typing import Final

import apsw

from cluster.core.machine.access import state as access_state
from cluster.core.system.findings import Finding
from hooks import authors
from hooks.authors import Authorship

NAMES_LISTED_MAX: Final = 100
"""The most definitions that one finding names."""
FINDINGS_MAX: Final = 100
"""The most findings of one kind. One more finding reports how many were omitted."""
_TOKEN: Final = "token:"


def orphan_findings(connection: apsw.Connection) -> Iterator[Finding]:
    """Yield one warning for each former author and kind."""
    find = cache(partial(access_state.find, connection))
    orphans: dict[tuple[str, str, str], list[str]] = {}
    for each in authors.listing(connection):
        if loss := _loss_of_rights(each, find):
            orphans.setdefault((each.kind, each.actor, loss), []).append(each.name)
    for (kind, actor, loss), names in islice(orphans.items(), FINDINGS_MAX):
        listed = ", ".join(names[:NAMES_LISTED_MAX])
        if len(names) > NAMES_LISTED_MAX:
            listed += f" and {len(names) - NAMES_LISTED_MAX} more"
        detail = f"{actor} {loss}, but the {kind}s that it defined remain: {listed}"
        yield Finding(f"{kind}s", "warning", detail, authors.REMEDIES[kind])
    for kind, more in Counter(kind for kind, *_ in islice(orphans, FINDINGS_MAX, None)).items():
        detail = f"{more} more authors lost their rights, but their {kind}s remain"
        yield Finding(f"{kind}s", "warning", detail, authors.REMEDIES[kind])


def _loss_of_rights(
    authorship: Authorship, find: Callable[[str], access_state.CredentialRow | None]
) -> str | None:
    """Return how the author lost its rights, or None if the cluster knows of no such loss."""
    is_token = authorship.actor.startswith(_TOKEN)
    name = authorship.actor.removeprefix(_TOKEN if is_token else "certificate:")
    row = find(name)
    if row is None or (row.identity is not None) != is_token:
        return "was revoked or has expired" if is_token else None
    if row.over_ms is not None:
        return "was revoked" if row.is_revoked else "has expired"
    if is_token and authorship.wall_ms is not None and row.created_ms > authorship.wall_ms:
        return "was revoked or expired before a new token took its name"
    return None
