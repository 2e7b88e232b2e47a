"""The types of the request table match what a real node accepts and returns."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cluster.core.api.schema import schemas_of
from cluster.core.server.arguments import checked
from docs.tools.request_reference import render_markdown
from tests.fuzz.session import CALLERS, Session, open_session
from tests.harness.waiting import until
from tests.strict_schema import StrictSchemas
from tremula.errors import LimitExceeded, Malformed
from tremula.protocol import ERROR, OK
from tremula.requests import REQUESTS, Kind

ROWS = [row for row in REQUESTS.values() if row.kind is not Kind.INTERNAL]
UNANSWERED = {
    "hook.call",
    "call.wait",
    "member.add",
    "member.promote",
    "member.remove",
    "leader.transfer",
    "hook.forget",
    "hook.release",
    "hook.resync",
    "hook.dismiss",
    "hook.retry",
    "hook.give_up",
}
"""Requests that cannot succeed here: they need a second node, or a certain kind of handler."""


@pytest.mark.slow
async def test_real_arguments_and_results_have_the_declared_types(tmp_path: Path) -> None:
    """Undeclared fields fail. Removals run last, so that the other requests find their objects."""
    hints = [hint for row in ROWS for hint in (row.result, *(each.type for each in row.arguments))]
    schemas, named = schemas_of({hint: hint for hint in hints})
    strict, problems, refused = StrictSchemas(named), {}, set()
    async with open_session(tmp_path) as session:
        examples = await session.fill(has_rules=True)
        (hook,) = examples["webhook.show"]
        examples["hooks.trigger"] = ["unused.a", "text", "k"]
        examples["ticket.check"] = [(await session.request("ticket.create", "a"))["ticket"]]
        await session.request("publish", "unused.a", "k", b"{}")
        await until(lambda: session.request("webhook.deliveries", hook))
        for row in sorted(ROWS, key=lambda row: row.name.endswith((".remove", ".delete"))):
            args = examples.get(row.name, [])
            values = [(each.type, arg) for each, arg in zip(row.arguments, args, strict=False)]
            if row.name == "backup.finish":
                await until(partial(_has_read_backup, session))
            status, result = await session.send(CALLERS[0], row.name, args)
            if status == OK:
                values.append((row.result, result))
            elif status == ERROR:
                refused.add(row.name)
            for hint, value in values:
                if problem := strict.problem(value, schemas[hint]):
                    problems[row.name] = problem
    assert problems == {}
    assert refused == UNANSWERED


async def _has_read_backup(session: Session) -> bool:
    """Read the backup's only chunk. Until it is ready, a read returns only the progress."""
    return (await session.request("backup.read", 0))["is_last"]


@pytest.mark.parametrize(
    ("name", "args", "message"),
    [
        ("get", [b"k"], "key must be a valid string"),
        ("events.get", [True], "revision must be a valid integer"),
        ("events.get", [-1], "revision must be greater than or equal to 0"),
        ("events.trace", [1.0], "correlation_id must be a valid string or a valid integer"),
        ("events.query", [{"kee": "k"}], 'unknown field "kee"; did you mean "key"'),
        ("role.set", ["r", ["observe", 1]], r"grants\[1\] must be a valid string"),
        ("veto.set", [{b"name": "n"}], "rule must be"),
    ],
)
def test_a_wrong_argument_is_named(name: str, args: list[Any], message: str) -> None:
    """Values are never coerced."""
    with pytest.raises(Malformed, match=message):
        checked(REQUESTS[name].arguments, args)


def test_the_port_leaves_the_content_of_a_map_to_its_feature() -> None:
    """The feature's own errors and their order stay as they are. Long strings are refused."""
    args = ["ep_a", {"url": 1, "unknown": 2}]
    assert checked(REQUESTS["webhook.update"].arguments, args) == [*args, None]
    with pytest.raises(LimitExceeded):
        checked(REQUESTS["get"].arguments, ["k" * 1_000_000])


def test_the_reference_has_every_request() -> None:
    """Each row also has a description, including the internal operations that it omits."""
    text = render_markdown()
    assert [row.name for row in ROWS if f"### `{row.name}`" not in text] == []
    assert all(row.description for row in REQUESTS.values())
    assert "| `mod_revision` | integer |" in text
