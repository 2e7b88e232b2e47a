"""Transactions that compare some keys, then put some, delete one and publish, in one step.

Each is in the log completely or not at all, and at its position the keys had the expected values.
Each key is a register on which a transaction is a compare and set, and the history must be
linearizable.

A *submission* (submissions.py) is one transaction with the events that it should create. Its unique
name is also the value that it writes. In the history, `guarded` operations are those on the
compared keys. A `txn` returns `[whether the comparisons held, the results of that branch]`.
"""

from collections.abc import Sequence
from random import Random
from typing import Any, NamedTuple

import trio

from simulation import linearizability
from simulation.history import History, Kind, Operation, Outcome
from simulation.node.environment import Environment
from simulation.node.workloads.clients import ClientsWorkload, LoopingClient, RequestResult
from simulation.node.workloads.submissions import DELETE, WRITE, Submission, Submissions
from simulation.violation import Violation
from tremula.client import TrioClient
from tremula.events.event import DeleteData, Event, WriteData
from tremula.values.units import as_duration

CLIENTS = 3
NUMBER_FROM = 200  # each client number identifies a simulated host
KEYS = [f"t/{number}" for number in range(4)]
TOPIC = "t.done"
READ_SHARE = 0.2
DELETE_SHARE = 0.3
EXPECTED_REVISION_SHARE = 0.25
"""The share of transactions that compare nothing and expect a revision in their last put."""


class KnownKey(NamedTuple):
    """A client's view of an existing key. Some fields are unknown after its own write."""

    value: str
    mod_revision: int
    create_revision: int | None = None
    version: int | None = None


class Transactions(ClientsWorkload):
    """Several clients on a few keys."""

    def __init__(self, world: Environment, random: Random) -> None:
        self.history = History()
        self.submissions = Submissions("t")
        self.expected: dict[str, dict[str, str | None]] = {}  # submission -> key -> value
        numbers = range(NUMBER_FROM, NUMBER_FROM + CLIENTS)
        super().__init__(world, random, TransactionsClient, numbers)

    def check(self, events: Sequence[Event]) -> None:
        """Check the submissions, the values that they expected, and linearizability."""
        self.submissions.check(events)
        self._replay(events)
        linearizability.require(self.history)

    def _replay(self, events: Sequence[Event]) -> None:
        """Replay the log, checking each transaction's expected values and each event's
        predecessor."""
        current: dict[str, tuple[str, int]] = {}  # key -> value, revision
        seen: set[str] = set()
        for event in events:
            name = self.submissions.find(event)
            if name is None:
                continue
            if name not in seen:
                seen.add(name)
                for key, expected in self.expected[name].items():
                    found, _ = current.get(key, (None, 0))
                    if found != expected:
                        raise Violation(f"{name} found {key} = {found}, expected {expected}")
            if event.topic not in (WRITE, DELETE):
                continue
            assert event.key is not None, "an event of a key"
            layout = WriteData if event.topic == WRITE else DeleteData
            previous, revision = current.pop(event.key, (None, 0))
            if event.data[layout.PREVIOUS_REVISION] != revision:
                raise Violation(f"{event} follows {previous} at {revision}")
            if event.topic == WRITE:
                current[event.key] = event.data[WriteData.VALUE].decode(), event.revision


class TransactionsClient(LoopingClient[Transactions]):
    """Acts on its cached view, which is soon stale, and updates it after failed comparisons."""

    def __init__(
        self, world: Environment, number: int, random: Random, workload: Transactions
    ) -> None:
        super().__init__(world, number, random, workload)
        self._history = workload.history
        self._known: dict[str, KnownKey | None] = dict.fromkeys(KEYS)

    async def operate(self, client: TrioClient) -> None:
        if self.random.random() < READ_SHARE:
            await self._read(client, self.random.choice(KEYS))
            return
        keys = self.random.sample(KEYS, 3)
        deleted = keys.pop() if self.random.random() < DELETE_SHARE else None
        if self.random.random() < EXPECTED_REVISION_SHARE:
            await self._expect(client, keys[0], deleted, keys[1])
        else:
            await self._compare(client, keys[: self.random.choice([1, 2, 2])], deleted)

    async def _read(self, client: TrioClient, key: str) -> None:
        operation = self._invoke(Kind.READ, key, None)
        response = await self.call(
            f"get {key}", client.get(key, timeout=as_duration(self.timeout_ms()))
        )
        if response.is_ok:
            self._learn(key, response.result)
            self._history.ok(operation, self._value(key), trio.current_time())
        else:
            self._close([operation], response)

    async def _compare(self, client: TrioClient, keys: list[str], deleted: str | None) -> None:
        """Compare one or two keys and write them, or read them if the comparison fails."""
        submission = self._begin(keys)
        value = submission.name.encode()
        submission.planned += [(WRITE, key, value) for key in keys]
        submission.planned += [(DELETE, deleted, None)] if deleted else []
        submission.planned.append((TOPIC, None, value))
        guarded = [self._invoke(Kind.CAS, key, submission.name) for key in keys]
        others = [self._invoke(Kind.DELETE, deleted, None)] if deleted else []
        compares = [compare for key in keys for compare in self._compares(key)]
        args = [compares, submission.items, [["get", key] for key in keys]]
        await self._submit(client, submission, args, guarded, others)

    async def _expect(self, client: TrioClient, key: str, deleted: str | None, last: str) -> None:
        """Write without comparing, ending with a put whose expected revision may fail it all."""
        submission = self._begin([last])
        value = submission.name.encode()
        submission.planned += [(WRITE, key, value), (TOPIC, key, value)]
        submission.planned += [(DELETE, deleted, None)] if deleted else []
        submission.planned.append((WRITE, last, value))
        others = [self._invoke(Kind.WRITE, key, submission.name)]
        others += [self._invoke(Kind.DELETE, deleted, None)] if deleted else []
        guarded = [self._invoke(Kind.CAS, last, submission.name)]
        items = submission.items
        known = self._known[last]
        items[-1] += [None, 0 if known is None else known.mod_revision]
        await self._submit(client, submission, [[], items], guarded, others)

    async def _submit(
        self,
        client: TrioClient,
        submission: Submission,
        args: list[Any],
        guarded: list[Operation],
        others: list[Operation],
    ) -> None:
        """Send the transaction, and record what the response says about each key."""
        what = f"txn {submission.name} {' '.join(o.key for o in [*guarded, *others])}"
        timeout_ms = self.timeout_ms()
        request = client.request(
            "txn", args, timeout=as_duration(timeout_ms), trace=submission.trace
        )
        response = await self.call(what, request)
        submissions = self.workload.submissions
        if response.is_ok and response.result[0]:
            revisions = response.result[1]
            submissions.end(submission, Outcome.OK, [r for r in revisions if r])
            self._succeed([*guarded, *others], submission, revisions)
            return
        refused = RequestResult(Outcome.FAIL, None, "refused")
        if response.is_ok:
            submissions.end(submission, Outcome.FAIL)
            self._on_compare_failed(guarded, response.result[1])
            self._close(others, refused)
        elif response.error == "revision_mismatch":
            submissions.end(submission, Outcome.FAIL)
            self._history.ok(guarded[0], False, trio.current_time())
            self._close(others, refused)
            await self._read(client, guarded[0].key)
        else:
            submissions.end(submission, response.outcome)
            self._close([*guarded, *others], response)

    def _succeed(
        self, operations: list[Operation], submission: Submission, revisions: list[int]
    ) -> None:
        for (topic, key, _), revision in zip(submission.planned, revisions, strict=True):
            if topic == WRITE and key is not None:
                self._known[key] = KnownKey(submission.name, revision)
            elif topic == DELETE and key is not None:
                self._known[key] = None
        for operation in operations:
            matched = True if operation.kind is Kind.CAS else None
            self._history.ok(operation, matched, trio.current_time())

    def _on_compare_failed(self, guarded: list[Operation], rows: list[Any]) -> None:
        """Learn the keys from the else branch. At least one must differ from what was expected."""
        for operation, row in zip(guarded, rows, strict=True):
            self._learn(operation.key, row)
            if self._value(operation.key) != operation.expected:
                self._history.ok(operation, False, trio.current_time())
            else:
                self._close([operation], RequestResult(Outcome.FAIL, None, "another key"))
        if not any(operation.result is False for operation in guarded):
            raise Violation(f"refused although all comparisons were true: {rows}")

    # --- cached view and history ---

    def _value(self, key: str) -> str | None:
        known = self._known[key]
        return None if known is None else known.value

    def _learn(self, key: str, row: Any) -> None:
        if row is None:
            self._known[key] = None
        else:
            _, value, create_revision, mod_revision, version, _ = row
            self._known[key] = KnownKey(value.decode(), mod_revision, create_revision, version)

    def _compares(self, key: str) -> list[list[Any]]:
        """Pick one of the ways to compare a key with this client's view of it."""
        known = self._known[key]
        if known is None:
            field = self.random.choice(["exists", "version", "mod_revision", "create_revision"])
            return [[key, field, "=", False if field == "exists" else 0]]
        variants: list[list[list[Any]]] = [
            [[key, "value", "=", known.value.encode()]],
            [[key, "mod_revision", "=", known.mod_revision]],
        ]
        if known.version is not None:
            created = [key, "create_revision", "=", known.create_revision]
            variants.append([created, [key, "version", "=", known.version]])
        return self.random.choice(variants)

    def _begin(self, guarded: list[str]) -> Submission:
        submission = self.workload.submissions.begin()
        expected = {key: self._value(key) for key in guarded}
        self.workload.expected[submission.name] = expected
        return submission

    def _invoke(self, kind: Kind, key: str, value: str | None) -> Operation:
        expected = self._value(key) if kind is Kind.CAS else None
        now = trio.current_time()
        return self._history.invoke(self.number, kind, key, value, now, expected=expected)

    def _close(self, operations: list[Operation], response: RequestResult) -> None:
        """Record the operations as failed or unknown."""
        end = self._history.fail if response.outcome is Outcome.FAIL else self._history.info
        for operation in operations:
            end(operation, response.error, trio.current_time())
