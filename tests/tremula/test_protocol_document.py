"""Check the protocol reference: its wire examples, its numbers and the request table."""

import ast
import inspect
import re
from typing import NamedTuple

import msgpack
import pytest
import trio

from cluster.core.machine.machine import Machine
from cluster.core.machine.state import open_state
from cluster.core.net.network import TcpNetwork
from cluster.core.server import Server, ServerLimits
from cluster.core.server import dispatch as server_dispatch
from tests.cluster.fake_node import FakeNode
from tests.harness.paths import ROOT
from tests.harness.waiting import TIMEOUT_S
from tremula import protocol
from tremula.events.catalogue import CATALOGUE
from tremula.events.event import SYSTEM_TOPICS, Event
from tremula.events.publisher import payload
from tremula.requests import MUTATIONS, PROPOSED, REQUESTS, Kind
from tremula.requests.types.base import EventRecord

FIRST = "protocol.md"
PAGES = {
    path.name: path.read_text() for path in sorted((ROOT / "docs/reference").glob("protocol*.md"))
}
DOCUMENT = "".join(PAGES.values())


class Message(NamedTuple):
    """One message of an example."""

    sender: str
    data: bytes


def messages(page: str) -> list[Message]:
    """Return the messages in a page's examples, in order."""
    found = []
    for block in re.findall(r"```wire\n(.*?)```", PAGES[page], re.DOTALL):
        for part in re.split(r"^(?=[CS] )", block, flags=re.MULTILINE)[1:]:
            found.append(Message(part[0], msgpack.packb(ast.literal_eval(part[2:]))))
    return found


WITH_EXAMPLES = [page for page in PAGES if messages(page)]


@pytest.mark.idle_clock  # a fetch reports how long it has waited
@pytest.mark.parametrize("page", WITH_EXAMPLES)
async def test_a_node_responds_as_documented(page: str) -> None:
    """Replaying a page, after the first page's greeting, gives exactly the responses shown."""
    script = messages(page)
    if page != FIRST:
        script = messages(FIRST)[:2] + script
    assert len(WITH_EXAMPLES) == 2
    async with trio.open_nursery() as nursery:
        node = FakeNode()
        network = TcpNetwork(nursery)
        listener = await nursery.start(Server(node).run, network, "127.0.0.1", 0)
        nursery.start_soon(node.run)
        session = await network.connect("127.0.0.1", listener.port)
        received = b""
        with trio.fail_after(TIMEOUT_S):
            for message in script:
                if message.sender == "C":
                    session.send_nowait(message.data)
                    continue
                while len(received) < len(message.data):
                    chunk = await session.receive()
                    assert chunk, session.close_reason
                    received += chunk
                assert received[: len(message.data)] == message.data
                received = received[len(message.data) :]
        assert received == b""
        session.close()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("name", REQUESTS)
def test_every_row_names_a_function_that_takes_its_arguments(name: str) -> None:
    """Rows refer to functions by name, so nothing else checks that the signatures match."""
    row = REQUESTS[name]
    function = server_dispatch.function_of(row)
    assert inspect.iscoroutinefunction(function) is (row.kind in (Kind.QUERY, Kind.ACTION))
    before = {Kind.ACTION: 2, Kind.STREAM: 3, Kind.AWAITED: 3}.get(
        row.kind, 1
    ) + row.function.count(":Machine.")
    before += row.gets_caller
    state = row.kind is Kind.SEARCH
    arguments = row.logged_arguments if row.is_operation else row.arguments
    arguments = [each for each in arguments if row.is_operation or each.name != "level"]
    signature = inspect.signature(function)
    signature.bind(*range(before + len(arguments) + state))
    if row.is_operation:
        signature.bind(*range(before + sum(not each.is_optional for each in arguments)))


def test_clients_cannot_send_internal_operations() -> None:
    """Every logged operation is either internal or a client mutation."""
    operations = set(Machine(open_state(":memory:")).operations)
    assert operations == {name for name, row in REQUESTS.items() if row.is_operation}
    assert {
        name for name in operations if REQUESTS[name].kind is not Kind.INTERNAL
    } == PROPOSED | MUTATIONS


@pytest.mark.parametrize("topic", SYSTEM_TOPICS.values())
def test_every_system_topic_is_documented(topic: str) -> None:
    """Its data has a documented shape: its own row, or else the catalogue's fields in order."""
    if f"| `{topic}` |" not in DOCUMENT:
        fields = list(CATALOGUE[topic].fields)
        event = Event(1, topic, None, fields, None, None, None, 0, None, 0, 0, 0, 0)
        assert payload(event) == {name: name for name in fields}


def test_an_event_has_the_documented_items() -> None:
    """An event has thirteen items, numbered 0 to 12."""
    assert len(Event._fields) == len(EventRecord._fields) == 13


def test_the_documented_numbers_are_the_defaults() -> None:
    """The limits that the pages quote match the code."""
    limits = ServerLimits()
    text = " ".join(DOCUMENT.split())
    assert f"| {limits.timeout_ms_default} |" in text
    assert f"at most {protocol.REQUEST_ITEMS_MAX} items" in text
    assert f"`limit` rows ({limits.page_rows_max})" in text
    assert f"at most {limits.batch_operations_max} operations" in text
    assert limits.bookmark_s == 2.0
    assert limits.greeting_s == 5.0
