"""The one door for what is asked of a node: the table says what each request is.

Most mutations pass by without a look (connection.py): the state machine judges them.

May not: know what a request means, or how its caller is reached.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from cluster.errors import (
    Malformed,
    Rejected,
    UnknownRequest,
)
from cluster.protocol import Meta
from cluster.requests import REQUESTS, Growth, Kind, Request
from cluster.server.arguments import checked, is_linearizable
from cluster.server.caller import Caller, Read
from cluster.server.cost import check_replaced_bytes
from hooks.configuration.definition import GROUP_PREFIX
from pubsub.consumer_groups import membership
from pubsub.limits import NAME_BYTES_MAX
from pubsub.topics import closest

if TYPE_CHECKING:
    from cluster.server.server import Server


class Asked(NamedTuple):
    """A request on its way to its function."""

    caller: Caller
    id: int
    row: Request
    args: list[Any]
    meta: Meta

    def checked(self) -> list[Any]:
        """Its arguments, if they are what the row says."""
        return checked(self.row.arguments, self.args)


def start(
    server: Server, caller: Caller, request_id: int, name: str, args: list[Any], meta: Meta
) -> None:
    """Start a request that is not proposed at once; raises a DefiniteError if it is refused."""
    row = REQUESTS.get(name)
    begin = None if row is None else _BEGIN.get(row.kind)
    if row is None or begin is None:
        raise UnknownRequest(name[:NAME_BYTES_MAX], closest(name[:NAME_BYTES_MAX], offered()))
    begin(server, Asked(caller, request_id, row, args, meta))


def start_one_way(caller: Caller, name: str, args: list[Any]) -> None:
    """Do what a message without an id asks for."""
    row = REQUESTS.get(name)
    if row is None or row.kind is not Kind.ONE_WAY:
        raise Malformed("id 0 is for credit and cancel only")
    function_of(row)(caller, *checked(row.arguments, args))


def guard(server: Server, name: str, args: list[Any]) -> None:
    """Refuse a mutation that costs too much, and what would take events away from a handler: its
    group and the members of that are the nodes' own. What an operator may do to its place (pause,
    seek, skip ...) is open."""
    row = REQUESTS[name]
    what = row.guard
    if row.nests:
        check_replaced_bytes(server.node.machine.connection, name, args)
    if what and args and type(args[0]) is str:
        groups = [args[0]]
        if what == "member":
            found = membership.groups_of(server.node.machine.connection, args[0])
            groups = [group.name for group in found]
        for group in groups:
            if group.startswith(GROUP_PREFIX):
                detail = f'"{group}" belongs to a handler: `cluster hook` changes or forgets it'
                raise Rejected("reserved_group", detail)


def offered() -> list[str]:
    """The names of all requests that a client may make."""
    return [name for name, row in REQUESTS.items() if row.kind not in (Kind.OWN, Kind.ONE_WAY)]


def load_functions() -> None:
    """Import whatever the rows name: a node that is out of open files later could not."""
    for row in REQUESTS.values():
        function_of(row)


@cache
def function_of(row: Request) -> Callable[..., Any]:
    """The function that a row names."""
    function: Callable[..., Any] = resolve_name(row.function)
    return function


def _fact(server: Server, asked: Asked) -> None:
    asked.caller.answer(asked.id, function_of(asked.row)(server.node, *asked.checked()))


def _self(server: Server, asked: Asked) -> None:
    asked.caller.answer(asked.id, function_of(asked.row)(asked.caller, *asked.checked()))


def _read(server: Server, asked: Asked) -> None:
    row = asked.row
    run = partial(function_of(row), server, *asked.checked())
    linearizable = is_linearizable(asked.args, len(row.arguments))
    asked.caller.read(Read(asked.id, run, row), linearizable)


def _stream(server: Server, asked: Asked) -> None:
    function_of(asked.row)(server, asked.caller, asked.id, *asked.checked())


def _park(server: Server, asked: Asked) -> None:
    client_id, seq, timeout_ms, trace = asked.meta
    *args, wait_ms, tells_lease = asked.checked()
    if timeout_ms is None:
        timeout_ms = server.limits.timeout_ms_default
    # answered with nothing while the caller still listens
    wait_ms = min(wait_ms or 0, timeout_ms * 9 // 10)
    meta = asked.caller.authorizer.meta_of(trace)
    server.fetches.start(
        asked.caller, asked.id, [*args, wait_ms, tells_lease], (client_id, seq), meta
    )


def _task(server: Server, asked: Asked) -> None:
    found = asked.checked()
    if asked.row.kind is Kind.DEED:
        found.insert(0, asked.caller.principal)
    if asked.row.growth is Growth.GROWS and (refusal := server.node.disk_refusal()):
        raise refusal
    server.begin_task(_answer, server, asked, found)


async def _answer(server: Server, asked: Asked, found: list[Any]) -> None:
    try:
        if asked.row.also and asked.row.kind is Kind.DEED:  # in the same turn as it reads the state
            asked.caller.authorizer.check(asked.row.name, asked.args)
        result = await function_of(asked.row)(server.node, *found)
    except Exception as error:
        result = server.contain(asked.row.name, error)
    asked.caller.answer(asked.id, result)
    server.flush()


_BEGIN: Final[dict[Kind, Callable[[Server, Asked], None]]] = {
    Kind.PARKED: _park,
    Kind.FACT: _fact,
    Kind.SELF: _self,
    Kind.READ: _read,
    Kind.PAGE: _read,
    Kind.SEARCH: _read,
    Kind.STREAM: _stream,
    Kind.AWAITED: _stream,
    Kind.QUESTION: _task,
    Kind.DEED: _task,
}
