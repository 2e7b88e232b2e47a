"""The grants that locks require: those for the keys of their contenders."""

from __future__ import annotations

from typing import Any, Final

import apsw

from cluster.core.access.permissions import as_text, optional
from cluster.core.access.rules import AccessRules, Args, Needs, Quote
from cluster.core.machine.access.grants import Need
from cluster.features.leases.permissions import USE, needs_for_lease
from cluster.features.locks.queue import parse_key
from tremula.protocol import prefix_range


def _acquire(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("keys.write", as_text(args[0]))
    parsed = parse_key(args[0])
    is_new_lease = optional(args, 2) is not None
    yield from (Need(USE),) if not parsed or is_new_lease else needs_for_lease(parsed[1])


def _read_lock(name: Any) -> Need:
    return Need("keys.read", *prefix_range(as_text(name) + "/"))


RULES: Final = AccessRules(
    needs={
        "lock.acquire()": _acquire,
        "lock.read()": lambda args, connection: (_read_lock(args[0]),),
        "locks.read()": lambda args, connection: (
            Need("keys.read", *prefix_range(as_text(optional(args, 0) or ""))),
        ),
    },
    compares={"lock": lambda name: _read_lock(name)._replace(alternative="keys.write")},
    quotes=dict.fromkeys(
        ("hooks.lock.acquired", "hooks.lock.released", "hooks.lock.lost"),
        Quote((1, 3, 5), lambda e: (Need("keys.read", e.data[3]),)),
    ),
)
