"""Whatever a narrow token requests, it sees no secret and changes nothing outside its grants.

`TREMULA_ACCESS_SEEDS=100:200 pytest tests/cluster/core/access/test_narrow_tokens.py` runs more
seeds.
"""

import os
from pathlib import Path
from pprint import pformat
from random import Random
from typing import Any, Final

import pytest

from tests.cluster.core.access.generator import RequestGenerator
from tests.cluster.core.access.tenants import (
    HIDDEN_NAME,
    SECRET,
    SHOP_GRANTS,
    SYSTEM_GRANTS,
    VAULT_LEASE,
    Caller,
    Tenants,
    two_tenants,
)
from tests.cluster.served_node import ERROR
from tests.harness.waiting import until
from tremula.errors import NodeFault
from tremula.requests import REQUESTS, Kind, Request

SEEDS: Final = range(*map(int, os.environ.get("TREMULA_ACCESS_SEEDS", "0:2").split(":")))
ROUNDS: Final = 12
ROWS: Final = [row for row in REQUESTS.values() if row.kind not in (Kind.INTERNAL, Kind.ONE_WAY)]
READS: Final = (Kind.NODE_INFO, Kind.READ, Kind.PAGE, Kind.SEARCH, Kind.QUERY, Kind.STREAM)
READS_KEYS: Final = {
    "keys.read key", "range()", "prefix()", "txn()", "lock.read()", "locks.read()", "etcd.range()",
    "etcd.get()", "etcd.txn()", "counter()", "read_set()",
}  # fmt: skip
LISTS_NAMES: Final = {"observe", "topics.read:hooks.>"}

_GROUPS: Final = "(SELECT id FROM consumer_groups WHERE pattern != 'hooks.job' AND name IN \
('vault', 'shop-kv', 'job.shop-fake'))"
UNCHANGED: Final = (
    "SELECT * FROM kv WHERE key NOT LIKE 'shop/%'",
    "SELECT * FROM jobs NATURAL JOIN job_contents WHERE group_id NOT IN"
    " (SELECT id FROM consumer_groups WHERE name LIKE 'job.shop%')",
    f"SELECT id, pattern, version FROM consumer_groups WHERE id IN {_GROUPS}",
    f"SELECT * FROM group_members WHERE group_id IN {_GROUPS} AND member = 'vault-m'",
    "SELECT * FROM competing_groups WHERE group_id IN"
    " (SELECT id FROM consumer_groups WHERE name IN ('vault', 'shop-kv', 'job.vault'))",
    "SELECT * FROM group_sessions WHERE member IN ('vault-m', 'job.vault-m', 'shop-kv-m')",
    "SELECT * FROM schedules WHERE name = 'vault'",
    f"SELECT * FROM schedules WHERE instr(definition, '{SECRET}') AND NOT is_paused",
    "SELECT * FROM endpoints WHERE id IN ('ep_vault', 'ep_vault--a')",
    "SELECT * FROM delayed_events WHERE topic NOT LIKE 'shop.%'",
    "SELECT * FROM reply_waits WHERE topic NOT LIKE 'shop.%'",
    f"SELECT deadline_ms FROM leases WHERE id = {VAULT_LEASE}",
    "SELECT * FROM access_tokens",
    "SELECT * FROM retention_rules WHERE pattern != 'hooks.job.output'",  # any output creates it
)
KEPT: Final = (
    "SELECT * FROM dead_letter_events WHERE instr(event, CAST(? AS BLOB)) AND group_id NOT IN"
    " (SELECT id FROM consumer_groups WHERE name LIKE 'hook.ep_shop--%')"  # deleted with it
)


def protected_state(tenants: Tenants) -> dict[str, Any]:
    """Return the state that no narrow token may change."""
    topics, _ = tenants.node.machine.topics("", 1_000)
    foreign = [each for each in topics if not each[0].startswith("shop.")]
    return {"topics": foreign, **{query: tenants.rows(query) for query in UNCHANGED}}


class Run:
    """Sends requests, and checks the invariants after each."""

    def __init__(self, tenants: Tenants, random: Random, callers: dict[Caller, list[str]]) -> None:
        self.accepted: set[str] = set()
        self.violations: dict[str, object] = {}  # the first example of each
        self.before = protected_state(tenants)
        self._dead_letters = set(tenants.rows(KEPT, SECRET))
        self._tenants = tenants
        self._random = random
        self._callers = callers
        self._requests = RequestGenerator(tenants, random)

    async def play(self, rows: list[Request]) -> None:
        """Send each request once, in a random order and with a random token."""
        callers = [*self._callers]
        for row in self._random.sample(rows, len(rows)):
            # The first two callers have the most grants, and get furthest.
            caller = self._random.choice([*callers[:2], self._random.choice(callers)])
            args = self._requests.arguments(row)
            status, _ = await caller.send(row.name, *args)
            if status != ERROR:
                self.accepted.add(row.name)
            if status != ERROR and row.kind is Kind.STREAM:
                await self._drain(caller)
            self._check(caller, row.name, args)

    async def _drain(self, caller: Caller) -> None:
        """Receive what a stream has, and cancel it."""
        stream, count = caller.last_id, -1
        while count != (count := sum(message[0] == stream for message in caller.received)):
            await caller.send("count", "shop/", "shop0")  # a barrier, then a turn of the loop
        caller.client.send([0, "cancel", [stream], None])

    def _check(self, caller: Caller, name: str, args: list[Any]) -> None:
        tenants, grants, received = self._tenants, self._callers[caller], repr(caller.received)
        state, letters = protected_state(tenants), set(tenants.rows(KEPT, SECRET))
        broken = {
            "shows a secret": SECRET in received,
            "shows a name": HIDDEN_NAME in received and not LISTS_NAMES.intersection(grants),
            "meets a fault": NodeFault.kind in received,
            "changes the vault": state != self.before,
            "removes a dead letter": not self._dead_letters <= letters,
        }
        for what in filter(broken.get, broken):
            self.violations.setdefault(f"{name} {what}", (args, grants, received[-500:]))
        caller.received.clear()
        self.before, self._dead_letters = state, letters


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
async def test_a_narrow_token_reaches_nothing_outside_its_grants(seed: int, tmp_path: Path) -> None:
    """Every row of the request table is sent many times, so a new row is covered."""
    random = Random(seed)
    every = [*SHOP_GRANTS, *SYSTEM_GRANTS]
    unlisted = [grant for grant in every if grant not in LISTS_NAMES]
    tokens = [every, unlisted, *(random.sample(every, size) for size in (1, 4, 9))]
    narrow = [row for row in ROWS if row.permission != "admin"]
    reads = [row for row in narrow if row.kind in READS]
    async with two_tenants(tmp_path) as tenants:
        callers = {await tenants.caller(*grants): grants for grants in tokens}
        run = Run(tenants, random, callers)
        await run.play(reads * ROUNDS)  # before the writes remove anything
        await run.play(narrow * ROUNDS + ROWS)
        # A rule, group or webhook of the shop may now be waiting for the vault's next write.
        await tenants.admin.send("put", "vault/late", SECRET.encode())
        await tenants.admin.send("publish", "vault.late", None, SECRET.encode())
        run.before = protected_state(tenants)
        await run.play(reads * (ROUNDS // 2))
    assert not run.violations, pformat(run.violations, compact=True, width=200)
    assert not tenants.has_leaked_to_webhook()
    refused = {row.name for row in narrow} - run.accepted
    assert len(refused) < len(narrow) / 3, f"the generator gets too few requests through: {refused}"


async def add_failing_webhook(tenants: Tenants) -> None:
    """Give the shop a webhook with a dead letter. The generator may create one late, or never."""
    definition = {"url": tenants.shop_url, "pattern": "shop.hook", "retry_count": 0}
    await tenants.admin.do(
        "webhook.create", {**definition, "owner": "shop"}, {"name": "ep_shop--a"}
    )
    await tenants.admin.do("publish", "shop.hook", None, b"own")
    await until(lambda: tenants.dead_letters("hook.ep_shop--a"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[::2])
async def test_an_owner_reaches_only_its_own_webhooks(seed: int, tmp_path: Path) -> None:
    """It gets through exactly the requests for owners, and changes no other handler."""
    tokens = [
        ["webhooks.manage:shop", "topics.read:shop.>"],
        ["webhooks.manage:shop", "topics.read:shop.>", "topics.read:hooks.kv.>", "keys.read:shop/"],
        ["webhooks.read:shop"],
    ]
    own = [row for row in ROWS if row.for_owner]
    others = (
        "SELECT name, enabled, policy FROM hooks WHERE name NOT LIKE 'ep_shop--%'",
        "SELECT * FROM endpoints WHERE id NOT LIKE 'ep_shop--%'",
        "SELECT * FROM group_sessions NATURAL JOIN group_members WHERE member LIKE '%-m'",
    )
    async with two_tenants(tmp_path) as tenants:
        await add_failing_webhook(tenants)
        before = [*map(tenants.rows, others)]
        run = Run(tenants, Random(seed), {await tenants.caller(*each): each for each in tokens})
        await run.play([row for row in own if row.name != "webhook.delete"] * 3 * ROUNDS)
        await run.play(own * ROUNDS + ROWS)
        assert [*map(tenants.rows, others)] == before
    assert not run.violations, pformat(run.violations, compact=True, width=200)
    assert not tenants.has_leaked_to_webhook()
    expected = {row.name for row in own}
    refused = expected - run.accepted
    assert len(refused) < len(own) / 3, f"the generator gets too few requests through: {refused}"
    unexpected = {REQUESTS[name].permission for name in run.accepted - expected}
    # A member that is in no group needs no grant. `others` covers those in a group.
    without_grant = {"", "member()", "members()"}
    for_topics = {"pattern()", "subscribe()", "read()", "query()", "respond()", "timers()"}
    assert unexpected <= without_grant | for_topics | READS_KEYS
