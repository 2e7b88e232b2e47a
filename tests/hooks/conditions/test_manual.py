"""The hooks and conditions of the manual and the examples, extracted from their files."""

import re
import runpy
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from hooks.conditions.condition import problem
from hooks.configuration.handlers import parse_handler
from tests.cluster.cli_node import running_node
from tests.hooks.conditions.test_conditions import evaluate_condition, written
from tests.hooks.workbench import write_event
from tremula.client.blocking import open_client
from tremula.errors import Vetoed
from tremula.runtime.api.delivery import Delivery, to_delivery
from tremula.testing import FakeCluster

ROOT = Path(__file__).parents[3]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("[a-z]*.md"))]
MANUAL = "\n".join(page.read_text() for page in PAGES)
REFERENCE = (ROOT / "docs/reference/conditions.md").read_text()
EXAMPLES = [
    path
    for folder in ("examples", "configs")
    for pattern in ("*.py", "*.toml")
    for path in sorted((ROOT / folder).rglob(pattern))
]
FAILS = "fails"
ORDER = {
    "total": 120, "name": "tea", "a": {"b": 1}, "items": [{"price": 11}],
    "at": "2025-06-01T12:00:00Z",
}  # fmt: skip


def blocks(language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", MANUAL, re.DOTALL)


def quoted(text: str) -> list[str]:
    """Return the inline code of a text."""
    return re.findall(r"`([^`]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))


def settings_in(text: str) -> list[str]:
    """Return the values of `filter` and `require`, in TOML or Python."""
    return [each for _, each in re.findall(r"""\b(?:filter|require) ?= ?(['"])(.+?)\1""", text)]


def published(headers: dict[str, str] | None) -> Delivery:
    return to_delivery(write_event(topic="orders.created", data=(b"{}", None, headers)))


def outcome(condition: str, delivery: Delivery) -> bool | str:
    found = evaluate_condition(condition, delivery)
    return FAILS if isinstance(found, str) else found


def test_every_filter_and_rule_is_valid() -> None:
    """A request could set each of them."""
    found = settings_in("\n".join([MANUAL, *(path.read_text() for path in EXAMPLES)]))
    assert len(found) > 10
    assert {text: problem(text) for text in found} == dict.fromkeys(found)


def test_every_expression_of_the_syntax_table_can_be_evaluated() -> None:
    """Those that are no conditions by themselves are compared with themselves."""
    table = REFERENCE.partition("## Syntax")[2].partition("\n- ")[0]
    found = [
        each for each in quoted(table) if re.search(r"\b(json|data|event)\b.*[)\]]|in json", each)
    ]
    assert len(found) > 10
    for expression in found:
        delivery = published({"x-a": "1"}) if "headers" in expression else written(ORDER, "a/1")
        assert evaluate_condition(f"({expression}) == ({expression})", delivery) is True, expression


def test_every_guard_skips_a_missing_field_and_accepts_any_number() -> None:
    """One that checks the type also skips values of other types."""
    guards = [each for each in quoted(MANUAL) if re.match(r"(has|type)\(json\.total.* && ", each)]
    assert any("type(" in guard for guard in guards)
    for guard in guards:
        for total in (120, 120.0, 120.5, 2**63, 2**70):
            assert outcome(guard, written({"total": total})) is True, (guard, total)
        others: list[object] = [None, "120", True, [120]] if "type(" in guard else []
        for order in ({}, {"total": 0}, {"total": 0.0}, *({"total": each} for each in others)):
            assert outcome(guard, written(order)) is False, (guard, order)


def test_the_arithmetic_recipe_takes_both_kinds_of_number() -> None:
    """Without the conversion, one of them is an error."""
    (recipe,) = (each for each in quoted(REFERENCE) if each.startswith("double(json.total)"))
    assert [outcome(recipe, written({"total": n})) for n in (8, 8.0, 90, 90.0)] == [
        False, False, True, True,
    ]  # fmt: skip


def test_the_first_filter_reads_only_the_values_under_its_prefix() -> None:
    """A value that is not JSON is an error only there."""
    recipe = settings_in(REFERENCE)[0]
    assert outcome(recipe, written({"total": 120.0})) is True
    assert outcome(recipe, written({"total": 8})) is False
    assert outcome(recipe, written({})) is False
    assert outcome(recipe, written(b"text", "notes/1")) is False
    assert outcome(recipe, written(b"text")) == FAILS


@pytest.mark.parametrize(
    ("headers", "is_own"),
    [(None, True), ({}, True), ({"a": "b"}, True), ({"tremula-path": "c1"}, False)],
)
def test_the_forwarding_filter_selects_own_events(
    headers: dict[str, str] | None, is_own: bool
) -> None:
    """Most events have no headers."""
    (recipe,) = (each for each in settings_in(MANUAL) if "tremula-path" in each)
    assert outcome(recipe, published(headers)) is is_own


def handler_tables() -> Iterator[dict[str, Any]]:
    for block in blocks("toml"):
        if "[[hooks.handlers]]" in block:
            yield from tomllib.loads(block)["hooks"]["handlers"]


@pytest.mark.parametrize("table", [*handler_tables()])
def test_a_handler_table_is_valid(table: dict[str, Any]) -> None:
    """The files and programs that it names need not exist."""
    handler, problems = parse_handler(table)
    assert handler is not None, problems


def load(function: str, folder: Path) -> list[Any]:
    """Return a function from each program of the manual that defines it."""
    found = []
    for block in blocks("python"):
        if f"def {function}(" in block:
            (folder / "recipe.py").write_text(f"from tremula import HookContext, hook\n{block}")
            found.append(runpy.run_path(str(folder / "recipe.py"), run_name="recipe")[function])
    assert found, f"the manual no longer defines {function}"
    return found


DEPOSIT = str(uuid4())
RECIPES = {
    "add_deposit": ("deposits.made", 5, "totals/7"),
    "transfer": ("transfers.ordered", {"to": "8", "cents": 0}, "balances/8"),
    "record": ("deposits.made", {"id": DEPOSIT, "cents": 5}, f"deposits/{DEPOSIT}"),
    "invoice": ("orders.created", {"id": 7, "cents": 5}, "billing/invoices/7"),
    "record_order": ("orders.created", {}, None),
    "audit": ("refunds.made", {}, None),
}
"""By function: the topic and payload of an event, and the key that the hook writes for it."""


@pytest.mark.parametrize("name", RECIPES)
def test_a_hook_handles_its_event(name: str, tmp_path: Path) -> None:
    """It runs once, without an error."""
    topic, payload, key = RECIPES[name]
    for function in load(name, tmp_path):
        with FakeCluster() as cluster:
            cluster.client.publish(topic, payload, key="7")
            assert len(cluster.run_hooks(function)) == 1
            assert key is None or cluster.client.get(key) is not None


def test_the_veto_rules_reject_what_the_guide_says(tmp_path: Path) -> None:
    """They run on a node, with the settings of the guide."""
    guide = (ROOT / "docs/guides/veto.md").read_text()
    rules = "".join(re.findall(r"```toml\n(.*?)```", guide, re.DOTALL))
    (write_once,) = (each for each in settings_in(guide) if "is_create" in each)
    with running_node(tmp_path, rules) as endpoint, open_client(endpoint) as client:
        client.vetoes.set("once", write_once, keys="once/")
        client.put("once/1", "first")
        client.put("orders/1", {"total": 0.5})
        client.delete("orders/1")
        for key, value in [("once/1", "next"), ("orders/1", {"total": 0}), ("orders/1", {})]:
            with pytest.raises(Vetoed):
                client.put(key, value)
