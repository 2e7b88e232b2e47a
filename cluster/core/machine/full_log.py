"""Refuse the writes of clients that would add to a log which needed events fill.

`pubsub/cap_sweep.py` decides when that is, and for which readers. What running attempts write is
never refused, because the readers could not catch up otherwise. Neither are the cluster's own
events, such as expiries and delayed events, whose causes it has accepted.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from cluster.core.machine.nesting import contents
from cluster.core.machine.operations import unwrapped
from hooks.configuration.definition import group_name, handler_of
from pubsub.apply import Apply
from tremula.events.event import (
    JOB_SUBMITTED,
    KV_DELETE_COMMITTED,
    KV_WRITE_COMMITTED,
    SYSTEM_TOPICS,
)
from tremula.events.topics import compiled
from tremula.protocol import CALL
from tremula.requests import REQUESTS, Kind
from tremula.values.rejection import Rejection

_WRITTEN, _DELETED = SYSTEM_TOPICS[KV_WRITE_COMMITTED], SYSTEM_TOPICS[KV_DELETE_COMMITTED]
_TOPICS: Final = {
    "put": [_WRITTEN],
    "increment": [_WRITTEN],
    "delete": [_DELETED],
    "etcd.txn": [_WRITTEN, _DELETED],
    "job.submit": [SYSTEM_TOPICS[JOB_SUBMITTED]],
}
_PUBLISHING: Final = ("publish", "publish_later", "emit")
_DEPTH_MAX: Final = 4  # apply rejects more


def run_unless_full(apply: Apply, run: Callable[[str, Any], Any], name: str, args: Any) -> Any:
    """Apply a request that no attempt has sent."""
    reader = reader_of(apply.full_for, *unwrapped(name, args))
    return run(name, args) if reader is None else Rejection("log_full", describe(reader))


def reader_of(full_for: Sequence[Sequence[str]], name: Any, args: Any) -> str | None:
    """Return one of the groups in `full_for` that would get an event of an operation."""
    for topic, addressee in _events(name, args, _DEPTH_MAX):
        for group, pattern in full_for:
            if group == addressee or (topic is not None and compiled(pattern).matches(topic)):
                return group
    return None


def describe(group: str) -> str:
    handler = handler_of(group)
    reader = f'group "{group}"' if handler is None else f'handler "{handler}"'
    return (
        f"the log is full of events that {reader} has not handled: let it catch up, or raise the"
        " limit with `cluster retention cap`"
    )


def _events(name: Any, args: Any, depth: int) -> Iterator[tuple[str | None, str | None]]:
    """Yield the topic or the addressed group of an operation's events. Any shape is allowed."""
    row = REQUESTS.get(name) if type(name) is str else None
    if row is None or type(args) is not list or not args or depth < 0:
        return
    if name in _PUBLISHING and type(args[0]) is str:
        yield args[0], None
    elif name == CALL and len(args) > 5 and type(args[5]) is str:
        yield None, group_name(args[5])
    elif name in _TOPICS:
        yield from ((topic, None) for topic in _TOPICS[name])
    elif row.nests not in ("", "effects") and row.kind is Kind.MUTATION:
        for call in contents(row, args):
            yield from _events(*call, depth - 1)
