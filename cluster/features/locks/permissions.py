"""The grants that locks require: those for the keys of their contenders."""

from typing import Any, Final

import apsw

from cluster.core.access.arguments import Args
from cluster.core.access.permissions import as_text
from cluster.core.access.rules import AccessRules, Needs, Quote
from cluster.core.machine.access.grants import Need
from cluster.features.leases.permissions import USE, needs_for_lease
from cluster.features.locks.queue import parse_key
from tremula.protocol import prefix_range


def _acquire(args: Args, connection: apsw.Connection) -> Needs:
    yield Need("keys.write", as_text(args.key))
    parsed = parse_key(args.key)
    is_new_lease = args.ttl_ms is not None
    if not parsed or is_new_lease:
        yield Need(USE)
    else:
        _, lease_id = parsed
        yield from needs_for_lease(lease_id)


def _read_lock(name: Any) -> Need:
    return Need("keys.read", *prefix_range(as_text(name) + "/"))


RULES: Final = AccessRules(
    needs={
        "lock.acquire()": _acquire,
        "lock.read()": lambda args, connection: (_read_lock(args.name),),
        "locks.read()": lambda args, connection: (
            Need("keys.read", *prefix_range(as_text(args.prefix or ""))),
        ),
    },
    compares={"lock": lambda name: _read_lock(name)._replace(alternative="keys.write")},
    quotes=dict.fromkeys(
        ("hooks.lock.acquired", "hooks.lock.released", "hooks.lock.lost"),
        Quote(
            "kind name token holder_key holder value",
            "name holder_key value",
            lambda fields: (Need("keys.read", fields["holder_key"]),),
        ),
    ),
)
