"""The hooks and conditions of the manual and the examples, extracted from their files."""

import re
import runpy
import sqlite3
import sys
import tomllib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hooks.conditions.condition import problem
from hooks.configuration.handlers import parse_handler
from simulation.testing import Cluster, SimulatedCluster
from tests.harness.cli_node import running_node
from tests.harness.paths import ROOT
from tests.harness.waiting import until_sync
from tests.hooks.conditions.evaluation import evaluate_condition, written
from tests.hooks.manual import MANUAL, blocks, load
from tests.hooks.workbench import write_event
from tremula import HookContext, hook, outbox, publish, put
from tremula.client.blocking import open_client
from tremula.errors import Vetoed
from tremula.runtime.api.delivery import Delivery, to_delivery
from tremula.testing import FakeCluster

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


RECIPES = {
    "add_deposit": ("deposits.made", 5, "totals/7"),
    "record": ("orders.created", {"id": 7, "cents": 5}, "orders/7"),
    "invoice": ("orders.created", {"id": 7, "cents": 5}, "billing/invoices/7"),
    "record_order": ("orders.created", {}, None),
    "note_order": ("orders.created", {}, None),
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


def program(page: str, folder: Path, *marks: str) -> dict[str, Any]:
    """Run the Python blocks of a page that contain these texts as one module."""
    found = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    parts = [next(block for block in found if mark in block) for mark in marks]
    (folder / "recipe.py").write_text("\n".join(parts))
    return runpy.run_path(str(folder / "recipe.py"), run_name="recipe")


def values(cluster: FakeCluster, *keys: str) -> list[int | None]:
    return [int(entry.value) if entry else None for entry in map(cluster.client.get, keys)]


def test_every_hook_of_the_manual_has_a_test() -> None:
    """A new one needs a test here, or where its page is run."""
    here = {*RECIPES, "transfer", "mirror", "total", "mark_paid", "in_lower_case"}
    here |= {"book_payment", "price", "recall", "advance", "forget_prices"}
    here |= {"pay_interest", "migrate_accounts", "overdrawn", "add_plan"}
    elsewhere = {"charge_order"}  # tests/simulation/testing/test_plugin.py
    # tests/test_guides.py
    elsewhere |= {"count_large", "print_label", "book_courier", "preview", "count_views"}
    elsewhere |= {"take_seat"}  # tests/test_docs.py
    elsewhere |= {"move", "pay", "credit", "withdraw"}
    elsewhere |= {"spend", "remind"}  # tests/cluster/features/handlers/calls/
    elsewhere |= {"admit", "assign"}  # tests/hooks/execution/transactions/test_ranges_simulated.py
    found = re.findall(r"^@hook\(.*\n(?:async )?def (\w+)", "".join(blocks("python")), re.MULTILINE)
    assert set(found) == here | elsewhere


def test_a_long_chain_reaches_its_end(tmp_path: Path) -> None:
    """It needs the limit that it declares."""
    (advance,) = load("advance", tmp_path)
    with FakeCluster() as cluster:
        cluster.client.publish("imports.step", 0)
        cluster.run_hooks(advance)
        assert cluster.effects()[-1] == publish("imports.step", 50)


def test_a_transfer_keeps_the_sum_and_takes_only_what_is_there(tmp_path: Path) -> None:
    """A negative amount would take it from the recipient."""
    (transfer,) = load("transfer", tmp_path)
    with FakeCluster() as cluster:
        cluster.client.put("balances/a", 10)
        for to, cents in [("b", 6), ("b", 6), ("b", -20), ("a", 4)]:
            cluster.client.publish("transfers.ordered", {"to": to, "cents": cents}, key="a")
        cluster.run_hooks(transfer)
        assert values(cluster, "balances/a", "balances/b") == [4, 6]
        assert repr(cluster.effects()).count("transfers.declined") == 2


def test_a_migration_renames_a_field_of_every_key(tmp_path: Path) -> None:
    """An event that comes before the pass sees the migrated value too."""
    bank = program("docs/guides/stored-state.md", tmp_path, "class Account", "def migrate")
    with FakeCluster() as cluster:
        for name in "abc":
            cluster.client.put(
                f"accounts/{name}", {"balance": 5, "is_blocked": name == "a", "x": 1}
            )
        for name in "ab":
            cluster.client.publish("interest.due", 1, key=name)
        cluster.run_hooks(bank["pay_interest"])
        cluster.run_hooks(bank["migrate_accounts"])
        assert [cluster.client.get(f"accounts/{name}", dict) for name in "abc"] == [
            {"balance": balance, "is_frozen": is_frozen, "x": 1}
            for balance, is_frozen in [(5, True), (6, False), (5, False)]
        ]


def test_the_readme_mirrors_its_totals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That includes a total of 0, and leaves out a deleted one."""
    monkeypatch.chdir(tmp_path)
    bank = program("README.md", tmp_path, "def mirror")
    with FakeCluster() as cluster:
        for key, cents in [("a", 5), ("a", 12), ("b", 0), ("c", 1)]:
            cluster.client.put(f"totals/{key}", cents)
        cluster.run_hooks(bank["mirror"])
        cluster.client.delete("totals/c")
        cluster.run_hooks(bank["mirror"])
    with closing(sqlite3.connect("report.db")) as database:
        assert dict(database.execute("SELECT * FROM totals")) == {"totals/a": 12, "totals/b": 0}


@pytest.mark.slow
def test_the_hooks_on_keys_follow_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guide's own test passes too."""
    index: dict[str, Any] = {}
    search = SimpleNamespace(
        clear=index.clear,
        index=index.__setitem__,
        delete=lambda key: index.pop(key, None),
        is_empty=lambda: not index,
    )
    monkeypatch.setitem(sys.modules, "search", search)
    bank = program(
        "docs/guides/key-hooks.md",
        tmp_path,
        "def total",
        "def mirror",
        "def overdrawn",
        "def test_",
    )
    with FakeCluster() as cluster:
        bank["test_mirror"](cluster)
    account = bank["Account"]
    with FakeCluster() as cluster:
        for changes in [{"a": 7, "b": 1}, {"a": 3, "b": 1, "c": 0}]:
            for name, balance in changes.items():
                cluster.client.put(f"accounts/{name}", account(balance))
            cluster.run_hooks(bank["mirror"], bank["total"])
        cluster.client.delete("accounts/b")
        cluster.run_hooks(bank["mirror"], bank["total"])
        assert index == {"accounts/a": account(3), "accounts/c": account(0)}
        assert values(cluster, "totals/balance") == [3]

    async def scenario(cluster: Cluster) -> None:
        async with cluster.client() as client:
            await client.batch([put(f"overdrawn/stale/{number}", 0) for number in range(60)])
            await client.hooks.resync("overdrawn")
            for balance, count in [(-1, 1), (1, 0)]:
                await client.wait_handled(
                    "overdrawn", await client.put("accounts/a", account(balance))
                )
                assert await client.count(prefix="overdrawn/") == count

    SimulatedCluster(1).run(scenario, hooks=[bank["overdrawn"]], nodes=1)


def test_completing_a_key_does_not_undo_its_deletion(tmp_path: Path) -> None:
    """The hook gets the write of a key that is gone."""
    (block,) = (each for each in blocks("python") if "def add_plan" in each)
    (tmp_path / "users.py").write_text(f"from tremula import Change, HookContext, hook\n{block}")
    names = runpy.run_path(str(tmp_path / "users.py"))
    with FakeCluster() as cluster:
        cluster.run_hooks(names["add_plan"])
        cluster.client.batch([put("users/ann", {}), put("users/bob", {})])
        cluster.client.delete("users/bob")
        cluster.run_hooks(names["add_plan"])
        assert cluster.client.get("users/ann", dict) == {"plan": "free"}
        assert cluster.client.get("users/bob") is None


def test_the_test_of_the_testing_guide_passes(tmp_path: Path) -> None:
    """It uses the hook of the hooks guide."""
    names = program("docs/guides/hooks.md", tmp_path, "def add_deposit(")
    (block,) = (each for each in blocks("python") if "def test_deposits_add_up" in each)
    (tmp_path / "test.py").write_text(block)
    with FakeCluster() as cluster:
        runpy.run_path(str(tmp_path / "test.py"), names)["test_deposits_add_up"](cluster)


def test_the_filter_for_every_write_selects_its_prefix() -> None:
    """It gets each value, and not only the newest."""
    (recipe,) = (each for each in quoted(MANUAL) if each.startswith('@hook("hooks.kv.'))
    seen = []

    @hook(recipe.split('"')[1], filter=settings_in(recipe)[0])
    def note(context: HookContext, value: int) -> None:
        seen.append(value)

    with FakeCluster() as cluster:
        for value, key in enumerate(["config/a", "other", "config/a"]):
            cluster.client.put(key, value)
        cluster.run_hooks(note)
    assert seen == [0, 2]


def test_the_inbox_books_a_payment_once(tmp_path: Path) -> None:
    """The second delivery of its event changes nothing."""
    sqlalchemy, orm = map(pytest.importorskip, ("sqlalchemy", "sqlalchemy.orm"))
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")
    registry = orm.registry()
    columns = [sqlalchemy.Column(name, sqlalchemy.Integer) for name in ("id", "cents")]
    table = sqlalchemy.Table(
        "payments", registry.metadata, *columns, sqlalchemy.PrimaryKeyConstraint("id")
    )
    payment = type("Payment", (), {})
    registry.map_imperatively(payment, table)
    registry.metadata.create_all(engine)
    outbox.Table(str(engine.url)).create()
    (block,) = (each for each in blocks("python") if "def book_payment(" in each)
    (tmp_path / "recipe.py").write_text(block)
    names = {"Session": orm.Session, "engine": engine, "Payment": payment}
    book_payment = runpy.run_path(str(tmp_path / "recipe.py"), names)["book_payment"]

    @hook("payments.received")
    def twice(context: HookContext, cents: int) -> None:
        book_payment(context, cents)
        book_payment(context, cents)

    with FakeCluster() as cluster:
        cluster.client.publish("payments.received", 5)
        cluster.run_hooks(twice)
    with engine.connect() as connection:
        assert connection.execute(table.select()).all() == [(1, 5)]
    engine.dispose()


ASYNCPG = """
import asyncio, pathlib

class Pool:
    async def execute(self, query, key):
        assert asyncio.get_running_loop() is self.loop
        pathlib.Path(__file__).with_name(f"paid-{key}").touch()

    async def close(self):
        pass

async def create_pool(url):
    pool = Pool()
    pool.loop = asyncio.get_running_loop()
    return pool
"""


@pytest.mark.slow
def test_the_recipes_that_need_a_node(tmp_path: Path) -> None:
    """These are a connection pool, replies, and a rule that transforms."""
    modules = {"fake_pool": ASYNCPG}
    for name in ("mark_paid", "in_lower_case", "price", "recall"):
        (modules[name],) = (each for each in blocks("python") if f"def {name}(" in each)
    for module, source in modules.items():
        (tmp_path / f"{module}.py").write_text(
            source.replace("import asyncpg", "import fake_pool as asyncpg")
        )
    settings = """
        [hooks]
        modules = ["mark_paid", "in_lower_case", "price", "recall"]
        [[hooks.veto]]
        name = "lower"
        keys = "emails/"
        handler_id = "in_lower_case"
        transform = true
        timeout = "2s"
    """
    with running_node(tmp_path, settings) as endpoint, open_client(endpoint) as client:
        until_sync(lambda: [each["members"] for each in client.hooks.list()].count(1) == 3)
        for topic, text in [("prices.get", b"1.20"), ("chat.command", b"You asked for milk.")]:
            assert client.emit_and_wait(topic, "", timeout="1m").payload == text
        assert client.wait_handled("mark_paid", client.publish("orders.paid", "", key="7")).is_done
        assert (tmp_path / "paid-7").exists()
        client.put("emails/1", {"email": "Ann@Example.com"})
        assert b"ann@example.com" in client.get("emails/1").value


@pytest.mark.slow
def test_a_job_sees_the_cache_that_a_hook_clears(tmp_path: Path) -> None:
    """The recipe declares that they share a process."""
    (source,) = (each for each in blocks("python") if "def forget_prices(" in each)
    (tmp_path / "quotes.py").write_text(source.replace("prices/", f"{tmp_path}/"))
    settings = '[hooks]\nmodules = ["quotes"]'
    with running_node(tmp_path, settings) as endpoint, open_client(endpoint) as client:
        until_sync(lambda: client.hooks.info("forget_prices")["members"])
        for cents in (120, 130):
            (tmp_path / "tea").write_text(str(cents))
            client.wait_handled("forget_prices", client.publish("prices.changed", ""))
            assert client.submit("quotes", "quote", {"article": "tea"}).wait(timeout="1m") == cents


@pytest.mark.slow
def test_the_veto_rules_reject_what_the_guide_says(tmp_path: Path) -> None:
    """They run on a node, with the settings of the guide."""
    guide = (ROOT / "docs/guides/veto.md").read_text()
    rules = "".join(re.findall(r"```toml\n(.*?)```", guide, re.DOTALL))
    (function,) = (each for each in blocks("python") if "def in_lower_case(" in each)
    (tmp_path / "rules.py").write_text(function)
    (write_once,) = (each for each in settings_in(guide) if "is_create" in each)
    with running_node(tmp_path, rules) as endpoint, open_client(endpoint) as client:
        client.vetoes.set("once", write_once, keys="once/")
        client.put("once/1", "first")
        client.put("orders/1", {"total": 0.5})
        client.delete("orders/1")
        for key, value in [("once/1", "next"), ("orders/1", {"total": 0}), ("orders/1", {})]:
            with pytest.raises(Vetoed):
                client.put(key, value)
