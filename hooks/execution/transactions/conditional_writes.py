"""Treat the `expected_revision` of an effect as a read, so that a lost race runs again.

A handler may return `put("k", value, expected_revision=7)`. If another writer changes the key
first, the event should run again instead of becoming a dead letter.

Transactions already work like that. Their first effect is a *read set*: a list of `[key, expected]`
that the cluster checks at the commit. This module adds `["k", 7]` to it. Such a *condition* differs
from a real read in that its `expected` is an integer.

An expected revision that is simply wrong would make the event run forever. So after a conflict,
`can_never_hold` checks whether another writer really came first. If none did, `without_conditions`
removes the conditions, and the write is rejected like any other invalid effect.
"""

from collections.abc import Sequence
from typing import Final

from hooks.execution.transactions.uncommitted import read_set
from hooks.ports import Keys
from tremula.effects import Effect
from tremula.limits.keys import TRANSACTION_READS_MAX
from tremula.values import read_sets
from tremula.values.arguments import is_count
from tremula.values.read_sets import Read

_POSITIONS: Final = {"put": 3, "delete": 1}  # of `expected_revision` among the arguments


def with_conditions(effects: tuple[Effect, ...], took_ms: int) -> tuple[Effect, ...]:
    """Add the expected revisions to the read set. Hot path."""
    reads = read_set(effects)
    conditions: list[Read] = []
    for number, effect in enumerate(effects):
        position = _POSITIONS.get(effect.name)
        arguments = effect.arguments
        if position is None or len(arguments) <= position or not is_count(arguments[position]):
            continue
        key = arguments[0]
        written = read_sets.written_keys(effects[:number])
        if type(key) is str and written is not None and key not in written:
            conditions.append([key, arguments[position]])
    if not conditions:
        return effects
    if len(conditions) + len(reads or ()) > TRANSACTION_READS_MAX:
        return effects
    arguments = [*(reads or ()), *conditions], read_sets.reservation_ms(took_ms)
    writes = effects if reads is None else effects[1:]
    return (Effect(read_sets.CHECK, arguments), *writes)


def without_conditions(effects: tuple[Effect, ...]) -> tuple[Effect, ...]:
    """Reverse `with_conditions`. A wrong revision then makes the event a dead letter."""
    check, *writes = effects
    reads = [read for read in read_set(effects) or () if type(read[1]) is not int]
    return (Effect(check.name, (reads, *check.arguments[1:])), *writes) if reads else tuple(writes)


def failed_conditions(effects: Sequence[Effect], keys: Keys) -> dict[str, int]:
    """Return the expected revisions of a read set that their keys do not have."""
    failed = {}
    for key, expected in read_set(effects) or ():
        if type(expected) is int:
            stored = keys.read_key(key)
            if expected != (0 if stored is None else stored.mod_revision):
                failed[key] = expected
    return failed


def can_never_hold(
    failed: dict[str, int], previous: dict[str, int], since: int, keys: Keys
) -> bool:
    """Return whether an expected revision is simply wrong, so that another run would not help.

    That is the case if no other writer came first. `failed` has the conditions of the last attempt,
    which began after the revision `since`. `previous` has those of the attempt before it.
    """
    for key, expected in failed.items():
        stored = keys.read_key(key)
        if expected and (previous.get(key) == expected or expected > keys.revision):
            return True
        if stored is not None:
            changed = stored.mod_revision if expected else stored.create_revision
            if changed <= since:
                return True
    return False
