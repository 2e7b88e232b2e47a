"""Apply one generated log with and without fast paths, and compare all that can be observed.

A *fast path* is an optimization of the state machine, such as a cache or a bulk write, that must
not change any outcome. Random operations (generator.py) are applied to two in-memory databases. The
`fast` one uses the production settings, and the `plain` one has the optimizations turned off.
"""

from collections.abc import Sequence
from contextlib import closing
from random import Random
from typing import Any, Final

import apsw

from cluster.core.machine import operations, state
from cluster.core.machine.machine import Machine
from simulation.fast_paths.generator import KEYS, METERED, SHORT_MS, Generator, setup_calls
from simulation.fast_paths.plain_machine import apply_plainly
from simulation.limits import overridden
from simulation.violation import Violation
from tremula.values.rejection import Rejection

ENTRIES: Final = 40
_SMALL_LIMITS: Final = {"cluster.core.machine.key_history.history:SLICE_BYTES": 1}


def check_fast_paths(seed: int) -> None:
    """Raise Violation if a fast path changes the outcome of this seed's operations."""
    with (
        closing(state.open_state(state.MEMORY)) as fast,
        closing(state.open_state(state.MEMORY)) as plain,
        overridden(_SMALL_LIMITS),
    ):
        pair = _Pair(fast, plain)
        _apply_generated(pair, Random(seed))
        pair.compare_tables()


def _apply_generated(pair: _Pair, random: Random) -> None:
    setup = [("session.open", []), *setup_calls()]
    session, *results = pair.apply([operations.pack(0, 0, *call) for call in setup])
    assert not any(isinstance(result, Rejection) for result in results), results
    generator, seq = Generator(random), 1
    sent: list[bytes] = []
    for _ in range(ENTRIES):
        calls = [generator.draw() for _ in range(random.randint(1, 6))]
        payloads = []
        for name, args in calls:
            actor = random.choice([None, None, "ann", "ann", METERED])
            payloads.append(operations.pack(session, seq, name, args, actor))
            # `each` is a series of requests, and uses one sequence number for each of them.
            seq += len(args[1]) if name == operations.EACH else 1
        sent += payloads
        if random.random() < 0.2:
            payloads.append(random.choice(sent))  # a client resends an earlier request
        pair.now_ms += random.choice([0, 10, SHORT_MS])
        for call, result in zip(calls, pair.apply(payloads), strict=False):
            generator.observe(call, result)


class _Pair:
    """Two states. One has a machine that keeps its caches, and commits only when it must."""

    def __init__(self, fast: apsw.Connection, plain: apsw.Connection) -> None:
        self.now_ms = 1_000_000
        self._fast = Machine(fast)
        self._plain = plain

    def apply(self, payloads: Sequence[bytes]) -> list[Any]:
        """Apply an entry to both states, and return its results."""
        fast = self._fast
        body = operations.seal(payloads, self.now_ms, self.now_ms, operations.VERSION)
        command = bytes([operations.REGULAR]) + body
        index = fast.applied_index + 1
        results = fast.apply(index, 1, command).results
        plain, expected = apply_plainly(self._plain, index, command)
        self._expect("results", results, expected.results)
        for key in KEYS:
            self._expect(f"key {key}", list(fast.get(key) or ()), list(plain.get(key) or ()))
        self._expect("topics", fast.topics("", 10), plain.topics("", 10))
        self._expect("digests of the events", fast.digest, plain.digest)
        fast.deferred.write()
        if fast.is_commit_due:
            fast.commit()
        return results

    def compare_tables(self) -> None:
        self._fast.commit()
        for (table,) in self._plain.execute("SELECT name FROM sqlite_schema WHERE type = 'table'"):
            query = f"SELECT * FROM {table}"
            found = self._fast.connection.execute(query).fetchall()
            self._expect(f"rows of {table}", found, self._plain.execute(query).fetchall())

    def _expect(self, what: str, found: object, expected: object) -> None:
        if found != expected:
            raise Violation(
                f"caches and fast paths change the {what} at generated entry "
                f"{self._fast.applied_index}: {found!r:.500}, expected {expected!r:.500}"
            )
