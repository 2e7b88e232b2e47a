"""Collections and their indexes, against a node in this process."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from random import Random
from typing import Any

import msgpack
import pytest
import trio

from tests.cluster.client_cluster import client_of, cluster_of
from tremula.client import TrioClient
from tremula.client.api.records import backfill, collection, optimistic
from tremula.client.api.records.collection import Collection
from tremula.errors import Malformed, Rejected
from tremula.records.indexes import Index, UniqueViolation, Violation
from tremula.records.tuples import pack

pytestmark = pytest.mark.idle_clock

EMAIL = Index("email", lambda user: user.get("email"), unique=True)
TAGS = Index("tags", lambda user: user.get("tags"))
PLACE = Index("place", lambda user: (user.get("city"), user.get("age")))


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backfill, "STEP_KEYS", 4)
    monkeypatch.setattr(collection, "PAGE_RECORDS", 4)


@asynccontextmanager
async def _client() -> AsyncIterator[TrioClient]:
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        yield client


async def _ids(users: Collection, index: str | None = None, **bounds: Any) -> list[Any]:
    return [record.id[0] async for record in users.scan(index, **bounds)]


async def _assert_consistent(client: TrioClient) -> None:
    """Check that no index has a stale entry, and that a ready one lacks none."""
    stored = {entry.key: entry.value or b"" for entry in (await client.range(prefix="u#")).entries}
    expected: dict[str, set[tuple[str, bytes]]] = {"email": set(), "tags": set()}
    for key, data in stored.items():
        if (owner := key.removeprefix("u#records#")) != key:
            user, value = json.loads(data), owner.encode()
            expected["email"].add((f"u#index#email#{pack(user['email'])}#", value))
            for tag in user.get("tags", ()):
                expected["tags"].add((f"u#index#tags#{pack(tag)}#{owner}", value))
    schema = json.loads(stored.get("u#schema#", b"{}"))
    for name, entries in expected.items():
        found = {item for item in stored.items() if item[0].startswith(f"u#index#{name}#")}
        match schema.get(name, {}).get("state"):
            case "ready":
                assert found == entries
            case "building":
                assert found <= entries
            case None:
                assert not found


async def test_the_stored_keys_are_pinned() -> None:
    """The layout is a stored format. Deleting a record deletes its entries."""
    async with _client() as client:
        users = client.collection("u", [EMAIL, TAGS])
        revision = await users.put(7, {"email": "a@b.c", "tags": ["x"]})
        assert await users.get(7) == ((7,), {"email": "a@b.c", "tags": ["x"]}, revision)
        stored = {each.key: each.value async for each in client.every_key()}
        assert json.loads(stored.pop("u#schema#") or b"") == {
            "email": {"state": "ready", "unique": True},
            "tags": {"state": "ready", "unique": False},
        }
        assert stored == {
            "u#index#email#a@b.c##": b"1:7#",
            "u#index#tags#x##1:7#": b"1:7#",
            "u#records#1:7#": b'{"email": "a@b.c", "tags": ["x"]}',
        }
        assert await users.delete(7) > revision
        assert (await users.delete(7), await users.get(7), await client.count()) == (0, None, 1)


async def test_lookups_and_scans_follow_the_index_order() -> None:
    """A lookup is exact, a scan takes a prefix and bounds, and None is not indexed."""
    async with _client() as client:
        users = client.collection("u", [PLACE], codec=msgpack)
        assert await users.lookup("place", ("Oslo", 9)) == []
        places = [("Oslo", 30), ("Oslo", 9), ("Os", 50), ("Oslo", -1), ("Oslo", 9), ("Oslo", None)]
        for number, (city, age) in enumerate(places):
            await users.put(number, {"city": city, "age": age})
        assert [user.id for user in await users.lookup("place", ("Oslo", 9))] == [(1,), (4,)]
        assert await users.lookup("place", "Oslo") == []
        assert await _ids(users, "place") == [2, 3, 1, 4, 0]
        assert await _ids(users, "place", prefix="Os") == [2]
        assert await _ids(users, "place", prefix="Oslo", start=0, end=30) == [1, 4]
        assert await _ids(users, start=1) == [1, 2, 3, 4, 5]


async def test_values_and_ids_of_different_lengths_stay_apart() -> None:
    """Value (a) with id (b, c) is another entry than value (a, b) with id (c)."""
    async with _client() as client:
        things = client.collection("u", [Index("path", tuple)])
        await things.put(("b", "c"), ["a"])
        await things.put("c", ["a", "b"])
        assert [each.id for each in await things.lookup("path", "a")] == [("b", "c")]
        assert await _ids(things, "path", prefix="a") == ["b", "c"]


async def test_a_rejected_write_changes_nothing() -> None:
    """Each error says what is wrong."""
    async with _client() as client:
        users = client.collection("u", [EMAIL, TAGS])
        revision = await users.put(1, {"email": "a"})
        with pytest.raises(UniqueViolation) as raised:
            await users.put(2, {"email": "a", "tags": ["x"]})
        assert raised.value.violations == [Violation("email", ("a",), (2,), (1,))]
        with pytest.raises(Rejected, match="revision_mismatch"):
            await users.put(1, {}, expected_revision=0)
        with pytest.raises(Malformed, match="would exceed 1024 bytes"):
            await users.put(2, {"email": "a" * 1024})
        with pytest.raises(Malformed, match="got float"):
            await users.put(2, {"email": 1.5})
        with pytest.raises(Malformed, match="not JSON serializable"):
            await users.put(2, {"email": b""})
        with pytest.raises(TypeError, match="must return the new value"):
            await users.update(1, lambda user: user.clear())
        assert await users.update(2, lambda user: user) is None
        with pytest.raises(Malformed, match="there is no index 'mail'"):
            await users.lookup("mail", "a")
        for declared in ([EMAIL], [TAGS, Index("email", EMAIL.function)]):
            with pytest.raises(Rejected, match="index_mismatch"):
                await client.collection("u", declared).delete(1)
        assert (await client.range()).revision == revision


async def test_conflicts_are_retried_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """No update is lost, and one that runs out of attempts is not applied."""
    async with _client() as client:
        counters = client.collection("c", [Index("count", int)])
        failures: list[str] = []

        async def increment() -> None:
            try:
                await counters.update("n", lambda count: (count or 0) + 1)
            except Rejected as error:
                failures.append(error.code)

        for attempts in (optimistic.CONFLICT_ATTEMPTS, 1):
            monkeypatch.setattr(optimistic, "CONFLICT_ATTEMPTS", attempts)
            async with trio.open_nursery() as nursery:
                for _ in range(6):
                    nursery.start_soon(increment)
            assert set(failures) == ({"conflict"} if attempts == 1 else set())
        assert [each.value async for each in counters.scan("count")] == [12 - len(failures)]


async def test_only_one_of_several_writers_gets_a_unique_value() -> None:
    """They all find the value free, and all but one then fail to commit."""
    async with _client() as client:
        users = client.collection("u", [EMAIL])
        await users.put(0, {"email": "other"})

        async def claim(number: int) -> None:
            with suppress(UniqueViolation):
                await users.put(number, {"email": "ann"})

        async with trio.open_nursery() as nursery:
            for number in range(1, 5):
                nursery.start_soon(claim, number)
        assert len(await _ids(users)) == 2
        await _assert_consistent(client)


async def test_a_backfill_reports_violations_until_they_are_fixed() -> None:
    """Meanwhile the index cannot be read, and deleting a duplicate keeps the owner's entry."""
    async with _client() as client:
        for number in range(12):
            email = {1: 0, 10: 5}.get(number, number)
            await client.collection("u").put(number, {"email": email})
        users = client.collection("u", [EMAIL])
        for duplicates in ([1, 10], [10]):
            with pytest.raises(UniqueViolation) as raised:
                await users.backfill("email")
            assert [each.id[0] for each in raised.value.violations] == duplicates
            with pytest.raises(Rejected, match="index_not_ready"):
                await users.lookup("email", 0)
            await users.delete(duplicates[0])
        await users.backfill("email")
        assert await _ids(users, "email") == await _ids(users)
        await _assert_consistent(client)


async def test_a_backfill_resumes_after_an_invalid_record() -> None:
    """The error names the record, which can be corrected. Earlier steps are not repeated."""
    seen = []

    def email(user: dict[str, int]) -> int:
        seen.append(user)
        return user["email"]

    async with _client() as client:
        for number in range(10):
            await client.collection("u").put(number, {} if number == 9 else {"email": number})
        users = client.collection("u", [Index("email", email, unique=True)])
        with pytest.raises(KeyError, match="u#records#1:9#"):
            await users.backfill("email")
        await users.put(9, {"email": 9})
        seen.clear()
        await users.backfill("email")
        assert seen == [{"email": 8}, {"email": 9}]
        await _assert_consistent(client)
        await client.collection("u").drop_index("email")
        await client.collection("u").put(1, {})
        assert await client.count(prefix="u#") == 11  # the records and the schema


async def test_a_backfill_finishes_beside_constant_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Records change before each of its commits. It neither starves nor indexes old values."""
    emails = count()

    async def rewrite() -> None:
        for number in (0, 5):
            await users.put(number, {"email": next(emails)})

    async def request(name: str, args: Any) -> Any:
        if name == "txn":
            await rewrite()
        return await client.request(name, args)

    async with _client() as client:
        for number in range(6):
            await client.collection("u").put(number, {"email": next(emails)})
        users, interrupted = client.collection("u", [EMAIL]), client.with_meta()
        monkeypatch.setattr(interrupted, "request", request)
        await interrupted.collection("u", [EMAIL]).backfill("email")
        await _assert_consistent(client)
        assert await _ids(users, "email") == [1, 2, 3, 4, 0, 5]


class _Crash(Exception):
    """The program stops between two requests."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_indexes_stay_consistent_in_any_interleaving(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Before a commit, other writers, backfills and drops may run, or the program may crash."""
    random = Random(seed)

    async def act(client: TrioClient) -> None:
        declared = random.choice([[EMAIL, TAGS]] * 4 + [[EMAIL], []])
        users, number = client.collection("u", declared), random.randrange(5)
        user = {"email": random.randrange(8), "tags": random.sample("abc", random.randrange(3))}
        action = random.choices(["put", "delete", "backfill", "drop"], [8, 1, 3, 2])[0]
        name = random.choice(["email", "tags"])
        try:
            if action == "put":
                await users.put(number, user)
            elif action == "delete":
                await users.delete(number)
            elif action == "drop":
                await users.drop_index(name)
            else:
                await client.collection("u", [EMAIL, TAGS]).backfill(name)
        except (Rejected, _Crash) as error:
            failures.add(getattr(error, "code", "crash"))
        await _assert_consistent(other)

    async def request(name: str, args: Any) -> Any:
        if name == "txn":
            if random.random() < 0.05:
                raise _Crash
            while random.random() < 0.45:
                await act(other)
        return await other.request(name, args)

    failures: set[str] = set()
    async with _client() as other:
        interrupted = other.with_meta()
        monkeypatch.setattr(interrupted, "request", request)
        for _ in range(50):
            await act(interrupted)
    assert failures <= {"crash", "unique_violation", "index_mismatch"}


async def test_a_write_reports_a_unique_index_without_a_backfill(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Its program may never read the index, and so never get `index_not_ready`."""
    async with _client() as client:
        await client.collection("u", []).put(0, {"email": "a"})
        users = client.collection("u", [EMAIL, TAGS])
        for number in (1, 2):
            await users.put(number, {"email": "a"})
    assert caplog.text.count("allows duplicates") == 1


@pytest.mark.parametrize("reads", [True, False])
async def test_a_plain_put_is_reported(reads: bool, caplog: pytest.LogCaptureFixture) -> None:
    """A reader finds the old entry, and a writer misses the new one."""
    async with _client() as client:
        users = client.collection("u", [EMAIL])
        for email in "aab":
            await users.put(1, {"email": email})
        assert not caplog.messages
        await client.put(users.records.pack(1), '{"email": "c"}')
        await (users.lookup("email", "b") if reads else users.delete(1))
    assert caplog.text.count('"email" does not match') == 1


@pytest.mark.parametrize("write", ["put", "delete", "txn"])
async def test_the_node_reports_a_write_that_bypasses_the_indexes(write: str) -> None:
    """A mirror's writes, and collections without indexes, need no warning."""
    async with cluster_of(1) as cluster, client_of(cluster) as client:
        users, plain = client.collection("u", [EMAIL]), client.collection("p", [])
        for each in (users, plain):
            await each.put("records", {"email": "a"})
        key = users.records.pack("records")
        await client.put(plain.records.pack(2), "{}")
        await client.with_meta(causation_id="tremula-path east").put(key, "{}")
        assert not cluster.node.machine.warnings
        arguments = {"put": [key, b"{}"], "delete": [key], "txn": [[], [["put", key, b"{}"]]]}
        for _ in range(2):
            await client.request(write, arguments[write])
        [(_, fields)] = cluster.node.machine.warnings
        assert fields["collection"] == "u#"


@pytest.mark.parametrize(("moved", "email", "count"), [(0, "z", 10), (8, "a", 8), (0, "m0", 9)])
async def test_a_scan_that_misses_or_repeats_a_record_is_reported(
    moved: int, email: str, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    """A write that moves nothing is harmless."""
    async with _client() as client:
        users = client.collection("u", [EMAIL])
        for number in range(9):
            await users.put(number, {"email": f"m{number}"})
        scan = users.scan("email")
        found = [await anext(scan)]
        await users.put(moved, {"email": email})
        found += [record async for record in scan]
    assert len(found) == count
    assert caplog.text.count("not a snapshot") == (count != 9)


async def test_every_key_reports_a_key_that_it_has_missed(caplog: pytest.LogCaptureFixture) -> None:
    """The last key gets a name that the scan has passed."""
    async with _client() as client:
        for name in "bcdefg":
            await client.put(name, bytes(1_000_000))
        keys = client.every_key()
        await anext(keys)
        await client.request("batch", [[["delete", "g"], ["put", "a", b""]]])
        assert [entry.key async for entry in keys] == list("cdef")
    assert caplog.text.count("not a snapshot") == 1
