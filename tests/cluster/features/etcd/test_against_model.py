"""Random native and etcd requests give the results, the past and the changes of a plain model."""

from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from cluster.core.config.server_limits import ServerLimits
from cluster.core.machine.key_history import history
from cluster.core.server.context import PostponedRead, ReadContext
from cluster.features.etcd import queries
from tests.cluster.features.etcd.model import FIELDS, Model, put, read, with_history
from tests.harness.entries import Driver
from tremula.values.rejection import Rejection

KEYS = [key.encode() for key in ("\0", "a", "a\0", "a/1", "a/2", "b", "¿", "¿x", "À")]
ENDS = [b"", b"", b"\0", b"a0", b"b", b"\xc2\xc0", b"\xff"]
LEASE = 7
REFUSALS = ("duplicate_key", "key_not_found", "unknown_lease")


class Run:
    """A state machine and its model."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.driver = with_history(commits_each=False)
        self.model = Model(self.driver.machine.revision)
        self.floor = 1

    def options(self) -> dict[str, Any]:
        """Return options for a range."""
        random, revisions = self.random, (self.floor, self.model.head)
        possible = {
            "limit": random.randint(1, 4),
            "sort": random.choice(list(FIELDS)[:5]),
            "descending": True,
            "revision": random.randint(*revisions),
        }
        rare = {"keys_only": True, "count_only": True}
        for name in "min_mod", "max_mod", "min_create", "max_create":
            rare[name] = random.randint(*revisions)  # type: ignore[assignment]
        return {
            name: value
            for name, value in (possible | rare).items()
            if random.random() < (0.1 if name in rare else 0.4)
        }

    def transaction(self, depth: int = 2) -> list[Any]:
        """Return the arguments of a transaction."""
        choice, count = self.random.choice, self.random.randrange
        compares = [
            [choice(KEYS), choice(ENDS), target, choice(["=", "!=", "<", ">"]), operand]
            for target in self.random.sample(list(FIELDS)[1:], count(3))
            for operand in [b"1" if target == "value" else choice([0, 1, self.model.head])]
        ]
        return [compares, *([self._item(depth) for _ in range(count(4))] for _ in range(2))]

    def _item(self, depth: int) -> list[Any]:
        choice = self.random.choice
        key, end, kind = choice(KEYS), choice(ENDS), self.random.randrange(9 + bool(depth))
        if kind < 6:
            return put(key, choice([b"", b"1", b"2", b"3", None]), choice([0, 0, 0, LEASE, None]))
        if kind < 9:
            return ["delete", key, end, True] if kind < 7 else ["range", key, end, self.options()]
        return ["txn", *self.transaction(depth - 1)]

    def step(self) -> None:
        """Apply one request to both."""
        driver, model, kind = self.driver, self.model, self.random.randrange(20)
        revision = driver.machine.revision + 1
        if kind < 14:
            args = self.transaction()
            result = driver.do("etcd.txn", *args)
            if isinstance(result, Rejection):
                assert result.code in REFUSALS
                assert driver.machine.revision < revision
            else:
                assert [result[0], *result[2:]] == model.txn(revision, dict(model.keys), args)
        elif kind < 17:
            first, second = self.random.choices(KEYS, k=2)
            driver.do("batch", [["put", first.decode(), b"n"], ["delete", second.decode()]])
            model.change(revision, first, b"n")
            if second in model.keys:
                model.change(revision + 1, second, None)
        elif kind < 19:
            if isinstance(driver.do("lease.grant", 60_000, LEASE), Rejection):
                driver.do("lease.revoke", LEASE)
                for key in sorted(key for key, row in model.keys.items() if row.lease):
                    model.change(revision, key, None)
        elif model.head > self.floor:
            self.floor = self.random.randint(self.floor + 1, model.head)
            assert driver.do("etcd.compact", self.floor) == [model.head, 1]
            driver.do("etcd.trim", 0)


def read_pages(driver: Driver, key: bytes, end: bytes, options: Any) -> list[Any]:
    """Join the pages of a range, which have two rows each."""
    node: Any = SimpleNamespace(machine=driver.machine)
    context, pages = ReadContext(node, ServerLimits(page_rows_max=2)), []
    while not pages or options:
        page: Any = queries.range_(context, key, end, options)
        page = page.run() if isinstance(page, PostponedRead) else page
        pages.append(page.run(driver.connection) if isinstance(page, PostponedRead) else page)
        options = pages[-1][5]
    return [[list(row) for page in pages for row in page[2]], pages[-1][3], pages[0][4]]


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(n, marks=pytest.mark.full) for n in range(2, 100))]
)
def test_results_ranges_and_changes_match_the_model(
    seed: int, is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A rejected transaction changes nothing, and compaction keeps all that is above the floor."""
    if is_large:  # take the paths of large values and long ranges
        monkeypatch.setattr(history, "_SMALL_VALUE_BYTES", 0)
        monkeypatch.setattr(history, "SLICE_BYTES", 0)
        monkeypatch.setattr(queries, "PASSED_ROWS_MAX", 3)
    run = Run(seed)
    driver, model, random = run.driver, run.model, run.random
    for _ in range(200):
        run.step()
        key, end, options = random.choice(KEYS), random.choice(ENDS), run.options()
        expected = read(model.at(options.get("revision", 0)), key, end, options)
        assert read_pages(driver, key, end, options) == expected
        assert history.bounds(driver.connection) == driver.machine.history_bounds
        start = position = random.randint(run.floor, model.head + 1)
        changes: list[Any] = []
        while position <= model.head:
            bounds: Any = {"rows_max": random.randint(1, 9), "bytes_max": random.randint(1, 30)}
            found, position = history.read(driver.connection, position, **bounds)
            assert not changes or found[0].operation != changes[-1].operation
            changes += found
        assert [each[:4] for each in changes] == [
            each for each in model.changes if each[0] >= start
        ]
    driver.do("etcd.txn", [], [["delete", b"\0", b"\0", False]])
    driver.do("put", "last", b"")
    driver.do("etcd.compact", driver.machine.revision)
    driver.do("etcd.trim", 0)
    assert [len(driver.rows()[name]) for name in ("key_history", "key_shared_revisions")] == [1, 0]
